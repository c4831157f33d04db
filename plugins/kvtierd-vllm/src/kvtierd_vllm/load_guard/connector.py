"""vllm-ascend's connector with the guard.

``--kv-transfer-config`` names this class and module. So the scheduler and every worker either have the guard or do not
start, whatever ``VLLM_PLUGINS`` says and however they are spawned.
"""

from __future__ import annotations

from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.outputs import KVConnectorOutput
from vllm_ascend.distributed.kvpool.ascend_store_connector import AscendStoreConnector

from kvtierd_vllm.load_guard.admission import LoadAdmission
from kvtierd_vllm.load_guard.known_code import KNOWN_RELEASES, installed_fingerprints, unknown_files
from kvtierd_vllm.load_guard.loader import CheckedLoader


class GuardedAscendStoreConnector(AscendStoreConnector):  # type: ignore[misc]
    """Tells vLLM which blocks were not loaded, so that it computes them. Needs ``load_async``."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any = None) -> None:
        # The plan has checked this too, but an image or environment can be replaced before a restart.
        if unknown := unknown_files(installed_fingerprints()):
            raise RuntimeError(
                f"kvtierd's load guard does not know the code in {', '.join(unknown)}."
                f" Install {KNOWN_RELEASES}, or remove args.load-guard and run kvtierctl apply"
            )
        super().__init__(vllm_config, role, kv_cache_config)
        if role == KVConnectorRole.SCHEDULER:
            usable_blocks = kv_cache_config.num_blocks - 1  # vLLM keeps one as a placeholder
            self._admission = LoadAdmission(usable_blocks, self.connector_scheduler._block_size)

    # In the scheduler.

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> Any:
        if self._admission.must_wait(request.request_id, request.num_tokens):
            return None, False  # vLLM passes over the request and asks again in the next step
        if not self._admission.may_load(request.request_id):
            return 0, False
        return super().get_num_new_matched_tokens(request, num_computed_tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        if num_external_tokens:
            self._admission.begins_load(request.request_id, request.num_tokens)
        else:
            self._admission.runs(request.request_id)
        super().update_state_after_alloc(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        metadata = super().build_connector_meta(scheduler_output)
        for request in metadata.requests:
            # Upstream would save the blocks while they load: just those whose keys are gone, with whatever their
            # memory holds. They are saved when the request runs.
            if request.load_spec is not None:
                request.can_save = False
        return metadata

    def request_finished(self, request: Any, block_ids: list[int]) -> Any:
        if self._admission.has_only_loaded(request.request_id):
            # Upstream would keep the blocks until a save ends, and this request has none.
            keeps_blocks = self._admission.abort(request.request_id)
            return keeps_blocks, None
        self._admission.forget(request.request_id)
        return super().request_finished(request, block_ids)

    def update_connector_output(self, connector_output: Any) -> None:
        aborted = self._admission.loads_ended(connector_output.finished_recving or set())
        if aborted:
            # vLLM 0.13 frees the kept blocks of a request only when its sending has finished.
            connector_output.finished_recving -= aborted
            connector_output.finished_sending = aborted | (connector_output.finished_sending or set())

    # In each worker.

    def register_kv_caches(self, kv_caches: Any) -> None:
        super().register_kv_caches(kv_caches)
        thread = self.connector_worker.kv_recv_thread
        self._loader = CheckedLoader(thread)
        thread._handle_request = self._loader.load
        _report_with_finished_loads(self._loader)

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._loader.take_failed_blocks()


def _report_with_finished_loads(loader: CheckedLoader) -> None:
    """Adds the failed blocks to every output of this process that is made with finished loads.

    The NPU's model runner asks the connector for failed blocks only in steps without a forward pass. In the others it
    makes the output itself, from the finished requests alone.
    """
    initialise = KVConnectorOutput.__init__

    def with_failed_blocks(output: Any, *arguments: Any, **named: Any) -> None:
        initialise(output, *arguments, **named)
        if output.finished_recving:
            output.invalid_block_ids |= loader.take_failed_blocks()

    KVConnectorOutput.__init__ = with_failed_blocks
