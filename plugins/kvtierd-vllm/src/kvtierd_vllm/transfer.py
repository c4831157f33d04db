"""Builds and validates vLLM's ``--kv-transfer-config``.

The operator's part is the table ``[engine.args.kv-transfer]`` under vLLM's and vllm-ascend's own names; kvtierd adds
the connector, the role, the back end and a lookup port of the instance's own (two instances with the same one on a
host would share a socket).
"""

from collections.abc import Mapping
from typing import Any, Final, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from kvtierd.plugin_api import EngineContext, EngineProfile, Handover, Record, Remarks
from kvtierd_vllm.arguments import compact_json
from kvtierd_vllm.forms import AscendForm
from kvtierd_vllm.kv_port import default_kv_port, note_random_port

OPTIONS_KEY: Final = "kv-transfer"
L3_KEY: Final = "l3"
STORE_OPTIONS: Final = "kv-transfer-config.kv_connector_extra_config"  # in an engine's profile
DECODE_HDK: Final = "26.1.0"

DEFAULT_CONNECTOR: Final = "MooncakeConnectorV1"  # between prefill and decode
# The decode engine gets the request first and calls the proxy back, which only vllm-ascend's own proxy does.
_DECODE_FIRST: Final = frozenset(
    {"MooncakeLayerwiseConnector", "MooncakePushConnector", "SfaRemoteD2HConnector"}
)
# These are the push connector if their own table has use_layerwise. The second name is the class of the first.
_DECODE_FIRST_IF_LAYERWISE: Final = frozenset({"MooncakeConnectorV2", "MooncakeSFACompatibleConnector"})
SIDES: Final = ("prefill", "decode")
DIRECT_FIELDS: Final = (
    *("kv_connector_module_path", "engine_id", "kv_buffer_device", "kv_buffer_size"),
    *("kv_rank", "kv_parallel_size", "kv_ip"),
)
"""Fields of vLLM's own that go to the connector beside the pool's."""
OUTERMOST_OPTIONS: Final = ("ascend_local_comm_res_path", "dspark_aux_hidden_state_layer_ids")
"""Options that vllm-ascend reads only in the outermost ``kv_connector_extra_config``, whichever connector that is."""
# Its ratio of prefill's to decode's heads is worked out from the sides in the outermost table, and is 1 without them.
_NEEDS_OUTERMOST_SIDES: Final = "MooncakeLayerwiseConnector"

# Renamed options of decode engines: old name -> new name.
_RENAMED: Final = {"consumer_is_to_put": "save_decode_cache", "consumer_is_to_load": "enable_lookup"}

Policy = Literal["fail", "recompute"]
Role = Literal["kv_both", "kv_producer", "kv_consumer"]
ROLES: Final[dict[str, Role]] = {"both": "kv_both", "prefill": "kv_producer", "decode": "kv_consumer"}


class KvTransferConfig(Record):
    """The argument's value, in vLLM's names. The failure policy belongs to the outermost connector only."""

    model_config = ConfigDict(extra="allow")  # the fields of ``DIRECT_FIELDS``

    kv_connector: str
    kv_connector_module_path: str | None = None
    kv_role: Role
    kv_port: str | None = None
    kv_load_failure_policy: Policy | None = None
    kv_connector_extra_config: dict[str, Any] = Field(default_factory=dict)

    def fields(self) -> dict[str, Any]:
        """Returns the fields that are not ``None``."""
        return self.model_dump(exclude_none=True)

    def to_json(self) -> str:
        return compact_json(self.fields())


class Side(BaseModel):
    """How one side of prefill/decode disaggregation is split."""

    model_config = ConfigDict(frozen=True, extra="allow", strict=True)

    dp_size: int = Field(1, ge=1)
    tp_size: int = Field(ge=1)


class TransferOptions(BaseModel):
    """``[engine.args.kv-transfer]`` of a vllm-ascend engine, with whatever else its profile knows.

    What is not set is left to the engine.
    """

    model_config = ConfigDict(frozen=True, extra="allow", strict=True)

    kv_load_failure_policy: Policy | None = None
    # kvtierd's own option: whether the model has hybrid attention. By default its config.json tells.
    hybrid: bool | None = None
    kv_connector: str | None = None  # between prefill and decode, or another one beside the pool's
    kv_connector_module_path: str | None = None
    kv_connector_extra_config: dict[str, Any] | None = None
    engine_id: str | int | None = None
    kv_buffer_device: str | None = None
    kv_buffer_size: int | float | None = None
    kv_rank: int | None = None
    kv_parallel_size: int | None = None
    kv_ip: str | None = None
    kv_port: int | None = Field(None, ge=1024, le=65535)
    prefill: Side | None = None
    decode: Side | None = None
    load_async: bool | None = None
    use_layerwise: bool | None = None
    layerwise_prefetch_layers: int | None = None
    consumer_is_to_put: bool | None = None
    consumer_is_to_load: bool | None = None
    discard_partial_chunks: bool | None = None
    memcache_dp_init_barrier: bool | None = None
    prefill_pp_size: int | None = None
    prefill_pp_layer_partition: str | None = None

    def named_connectors(self) -> list[dict[str, Any]]:
        """Returns the connector beside the pool's, and those within it, at any depth, if it is a MultiConnector.

        The list is never empty: if no connector is named, the first entry's ``kv_connector`` is ``None``.
        """
        return _with_inner_connectors(self.model_dump(include={"kv_connector", "kv_connector_extra_config"}))

    def store_options(self) -> dict[str, Any]:
        """Returns the options that are set and belong to AscendStoreConnector."""
        # Every field that is not excluded here goes to the store, a newly added one too.
        others = {"kv_load_failure_policy", "hybrid", "kv_connector", "kv_connector_extra_config", "kv_port"}
        return self.model_dump(exclude_none=True, exclude={*others, *SIDES, *DIRECT_FIELDS})


def extra_config_of(connector: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the connector's own options; none if what the operator has written there is no table."""
    extra = connector.get("kv_connector_extra_config")
    return extra if isinstance(extra, dict) else {}


def _with_inner_connectors(connector: dict[str, Any]) -> list[dict[str, Any]]:
    found = [connector]
    inner = extra_config_of(connector).get("connectors")
    if isinstance(inner, list):
        for each in inner:
            if isinstance(each, dict):
                found += _with_inner_connectors(each)
    return found


def read_options(table: object, remarks: Remarks) -> TransferOptions:
    """Parses the operator's ``kv-transfer`` table. An invalid value adds a refusal, and all options get defaults.

    An unknown name is passed on, since the connector ignores it. The planner's check of the command line warns of it.
    """
    try:
        return TransferOptions.model_validate({} if table is None else table)
    except ValidationError as error:
        for problem in error.errors():
            place = ".".join(str(part) for part in problem["loc"])
            message = f"args.{OPTIONS_KEY}.{place}: {problem['msg']}" if place else str(problem["msg"])
            remarks.refuse("engine.kv-transfer", message)
        return TransferOptions()


def _translate_store_options(
    context: EngineContext, options: TransferOptions, profile: EngineProfile, remarks: Remarks
) -> dict[str, Any]:
    """Returns the store's options under the names of this version, and adds a note for each outdated name.

    Only a decode engine gets the new name; other engines lose the outdated option.
    """
    store_options = options.store_options()
    store_table = profile.tables.get(STORE_OPTIONS)
    for old, new in _RENAMED.items():
        if store_table is None or old not in store_table.refused or old not in store_options:
            continue
        value = store_options.pop(old)
        if context.role == "decode":
            # If the operator has written both names, the new one wins.
            store_options.setdefault(new, value)
        remarks.note(
            "engine.option-renamed",
            f"args.{OPTIONS_KEY}.{old} is called {new} in vllm-ascend {context.version}: "
            + (
                "kvtierd writes it so"
                if context.role == "decode"
                else "left out, since only decode engines read it"
            ),
        )
    return store_options


def can_open_pool(context: EngineContext, form: AscendForm) -> bool:
    """Returns whether the engine can open the pool. From 0.31 on, decode on A2 and A3 fails with an old NPU driver."""
    driver = context.inventory.ascend.driver_version
    if not form.is_since_0_31 or context.role != "decode" or context.series == "A5" or driver is None:
        return True
    from packaging.version import InvalidVersion, Version  # imported late for startup time

    try:
        return Version(driver) >= Version(DECODE_HDK)
    except InvalidVersion:
        return True


def build_ascend_transfer(
    context: EngineContext,
    form: AscendForm,
    options: TransferOptions,
    remarks: Remarks,
    *,
    with_pool: bool = True,
) -> KvTransferConfig | None:
    """Returns ``--kv-transfer-config``: the store, another connector, both under a MultiConnector, or ``None``.

    The store is left out unless ``with_pool``. A decode engine that cannot open the pool loses it too, with a note.
    """
    role = ROLES[context.role]
    store_options = _translate_store_options(context, options, context.profile, remarks)
    policy = options.kv_load_failure_policy
    direct = _build_direct_connector(context, options, remarks)
    if direct is not None:
        store_options = {
            name: value for name, value in store_options.items() if name not in OUTERMOST_OPTIONS
        }
    store = KvTransferConfig(
        kv_connector="AscendStoreConnector",
        kv_role=role,
        kv_connector_extra_config={
            "backend": "memcache",
            form.rpc_port_key: str(context.index),
            **store_options,
        },
    )
    if direct is None:
        fields = options.model_dump(include=set(DIRECT_FIELDS), exclude_none=True)
        return store.model_copy(update={"kv_load_failure_policy": policy, **fields}) if with_pool else None
    if not with_pool:
        return direct.model_copy(update={"kv_load_failure_policy": policy})
    if not can_open_pool(context, form):
        driver = context.inventory.ascend.driver_version
        why = f"a decode engine of vllm-ascend {context.version} opens the pool with HDK {DECODE_HDK} or later, not {driver}"
        remarks.note("engine.decode-pool", f"{why}: it runs without; prefill engines use the pool")
        return direct.model_copy(update={"kv_load_failure_policy": policy})
    # vLLM hands the outer engine_id to each connector, and raises a TypeError if one has its own.
    inner = direct.fields()
    engine_id = {"engine_id": inner.pop("engine_id")} if "engine_id" in inner else {}
    return KvTransferConfig(
        kv_connector="MultiConnector",
        kv_role=role,
        kv_load_failure_policy=policy,
        # without_store relies on this order.
        kv_connector_extra_config={"connectors": [inner, store.fields()], **_outermost_options(direct)},
        **engine_id,
    )


def _outermost_options(direct: KvTransferConfig) -> dict[str, Any]:
    """Returns the connector's options that vllm-ascend would not find within a MultiConnector."""
    extra = direct.kv_connector_extra_config
    tensor_sizes = [side.get("tp_size") for name in SIDES if isinstance(side := extra.get(name), dict)]
    is_uneven = len(tensor_sizes) == len(SIDES) and tensor_sizes[0] != tensor_sizes[1]
    needs_sides = direct.kv_connector == _NEEDS_OUTERMOST_SIDES and is_uneven
    names = (*OUTERMOST_OPTIONS, *(SIDES if needs_sides else ()))
    return {name: extra[name] for name in names if name in extra}


def _build_direct_connector(
    context: EngineContext, options: TransferOptions, remarks: Remarks
) -> KvTransferConfig | None:
    """Returns the connector beside the pool's: the named one, or else the default between prefill and decode.

    Returns ``None`` for role "both" without a named connector. Notes options that do not fit the role.
    """
    if context.role == "both" and options.kv_connector is None:
        for name in ("kv_port", "kv_connector_extra_config", *SIDES):
            if getattr(options, name) is not None:
                remarks.note(
                    "engine.option-dropped",
                    f'args.{OPTIONS_KEY}.{name} is left out: it belongs to prefill and decode, but role is "both"',
                )
        return None
    connector = options.kv_connector or DEFAULT_CONNECTOR
    if connector == DEFAULT_CONNECTOR and (options.prefill is None or options.decode is None):
        remarks.refuse(
            "engine.kv-transfer",
            f'role "{context.role}" needs the split of both sides',
            f"[engine.args.{OPTIONS_KEY}] prefill = {{ dp_size = 1, tp_size = 8 }} and decode = {{ ... }}",
        )
    if context.role != "both" and connector.startswith("Mooncake"):
        note_random_port(context, kv_port(context, options), remarks)
    # Without the pool this connector is the outermost, so it has these options wherever the operator has written them.
    shared = options.model_dump(include={*SIDES, *OUTERMOST_OPTIONS}, exclude_none=True)
    return KvTransferConfig(
        kv_connector=connector,
        kv_role=ROLES[context.role],
        kv_port=str(kv_port(context, options)) if context.role != "both" or options.kv_port else None,
        kv_connector_extra_config=shared | (options.kv_connector_extra_config or {}),
        **options.model_dump(include=set(DIRECT_FIELDS), exclude_none=True),
    )


def role_of(connector: Mapping[str, Any]) -> str:
    """Returns the role that the connector's ``kv_role`` stands for; "both" if that is missing or unknown."""
    return next((name for name, kv_role in ROLES.items() if kv_role == connector.get("kv_role")), "both")


def handover(context: EngineContext, options: TransferOptions) -> Handover:
    """Returns how a gateway passes a request from prefill to decode; "" for role "both" or a decode-first connector."""
    if context.role == "both" or any(_is_decode_first(each) for each in options.named_connectors()):
        return ""
    return "transfer-params"


def _is_decode_first(connector: Mapping[str, Any]) -> bool:
    """Returns whether decode must get a request first. Asking its prefill engine to hand over would end that engine."""
    name = str(connector.get("kv_connector"))
    if name in _DECODE_FIRST_IF_LAYERWISE:
        return bool(extra_config_of(connector).get("use_layerwise"))
    return name in _DECODE_FIRST


def without_store(rendered: str) -> str | None:
    """Returns a rendered MultiConnector's first connector alone, as JSON; ``None`` for any other config.

    That is the connector between prefill and decode. It keeps the failure policy and the id. The second must be the
    pool's.
    """
    config = KvTransferConfig.model_validate_json(rendered)
    if config.kv_connector != "MultiConnector":
        return None
    direct, _store = config.kv_connector_extra_config["connectors"]
    outer = config.model_dump(include={"kv_load_failure_policy", "engine_id"})
    return KvTransferConfig(**direct | outer).to_json()


def kv_port(context: EngineContext, options: TransferOptions) -> int:
    """Returns the first port of the transfer between prefill and decode: the operator's, or the engine's default.

    The defaults of a host's engines lie apart.
    """
    return options.kv_port or default_kv_port(context)


def read_l3_option(args_by_name: Mapping[str, Any], remarks: Remarks, *, has_pool: bool) -> bool:
    """Returns ``args.l3`` as a boolean, or ``has_pool`` if it is absent or invalid. Refuses an invalid value."""
    value = args_by_name.get(L3_KEY, has_pool)
    if isinstance(value, str | int | float) and value in {"on", "off", True, False}:
        return value in {"on", True}
    remarks.refuse("engine.bad-argument", f"args.{L3_KEY} is {value!r}", 'write "on" or "off"')
    return has_pool
