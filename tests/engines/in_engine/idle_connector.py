"""A second KV connector that has no blocks. With it, vLLM puts the pool's connector into a MultiConnector."""

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata


class NoTransfers(KVConnectorMetadata):
    pass


class IdleConnector(KVConnectorBase_V1):
    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        return 0, False

    def build_connector_meta(self, scheduler_output):
        return NoTransfers()

    def do_nothing(self, *arguments, **named):
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = (
        do_nothing
    )
