"""Converts a vLLM command to settings, for ``kvtierctl import``. No I/O."""

import json
import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Final

from kvtierd.plugin_api import (
    EngineCommand,
    EngineLine,
    EngineProfile,
    ImportedEngine,
    Remarks,
    join_config_file,
    read_engine_line,
)
from kvtierd_vllm.api_access import without_middleware
from kvtierd_vllm.api_guard import KEY_PREFIX, find_numbered_keys
from kvtierd_vllm.api_servers import default_api_servers
from kvtierd_vllm.arguments import read_count
from kvtierd_vllm.hosts import (
    API_SERVERS_OPTION,
    RANK_OPTION,
    RPC_PORT_OPTION,
    count_local_ranks,
    count_workers,
)
from kvtierd_vllm.pool_use import embedding_sign
from kvtierd_vllm.rank_servers import VLLM_RPC_PORT, identify_whole_engine, join_ranks
from kvtierd_vllm.transfer import (
    DEFAULT_CONNECTOR,
    DIRECT_FIELDS,
    L3_KEY,
    OPTIONS_KEY,
    OUTERMOST_OPTIONS,
    SIDES,
    extra_config_of,
    role_of,
)

_TRANSFER: Final = "kv-transfer-config"
# Options, and the variables that do the same.
_SECRETS: Final = {
    "api-key": "VLLM_API_KEY",
    "hf-token": "HF_TOKEN",
}
_OTHER_HOSTS: Final = "kvtierd names it for an engine over several hosts"
REASONS: Final = {
    "model": "a link to the same weights whose name identifies them, so that other weights never get their blocks",
    "served-model-name": "keeps the name that clients use, although the model's path changes",
    "tokenizer": "keeps the real path, by which vLLM chooses some chat templates",
    **dict.fromkeys(
        ("speculative-config", "spec-model"), "a draft in the model's own files gets the same link"
    ),
    "host": "kvtierd always names it; the engine listens where it did",
    "port": "kvtierd always names it; clients reach the engine where they did",
    "middleware": "kvtierd's API guard: a key covers every route, and only kvtierd empties L1",
    "allowed-media-domains": "no client can make it fetch a URL any more; if they must, list the domains in its args",
    "enable-prompt-tokens-details": "the gateway counts each team's cached tokens",
    "shutdown-timeout": "lets running requests finish when the engine is stopped",
    "disable-access-log-for-endpoints": "keeps kvtierd's own polling out of the log",
    "no-disable-hybrid-kv-cache-manager": "this model needs it with the pool",
    "additional-config": "this version has no such option, and it was off",
    "api-server-count": "it runs as many API servers as it did; a headless part has none",
    "device-ids": "the engine sees only its devices",
    "config": "options are in the settings, and secrets in a file of mode 0600: every user can read a command line",
    _TRANSFER: "kvtierd connects the engine to its pool, with a lookup port of its own and a policy for failed loads",
    f"{_TRANSFER}.kv_role": "without a connector between prefill and decode, the engine both loads and saves",
    **dict.fromkeys(
        (*_SECRETS, *_SECRETS.values(), KEY_PREFIX),
        "secrets are in a file of mode 0600: every user can read a command line",
    ),
    **dict.fromkeys(("data-parallel-", "node-rank", "master-", "headless"), _OTHER_HOSTS),
    **dict.fromkeys(("OMP_", "HCCL_IF_IP", "HCCL_SOCKET", "GLOO_", "TP_SOCKET"), _OTHER_HOSTS),
    "PYTHONHASHSEED": "engines find each other's blocks only with the same seed",
    "VLLM_ENGINE_READY_TIMEOUT_S": "vLLM would give up a slow start before kvtierd does",
    **dict.fromkeys(
        ("ACL_OP_INIT_MODE", "HCCL_BUFFSIZE", "PYTORCH_NPU", "VLLM_USE_V1"), "as in vllm-ascend's guide"
    ),
}
_REASONS_WITH_KEPT_STORE: Final = {
    _TRANSFER: "its connectors stay; kvtierd always names their port and what a failed load does"
}
_REASONS_OF_JOINED_RANKS: Final = {"data-parallel-": "one command starts all ranks of this host"}
_STORE_NAMES: Final = re.compile(r"Store|LMCache|UCM|FlexKV|HF3FS")
_KEPT_FIELDS: Final = ("kv_connector", "kv_connector_extra_config", "kv_load_failure_policy", *DIRECT_FIELDS)
# openPangu-Embedded generates text.
_EMBEDDING_NAME: Final = re.compile(r"embed(?!ded)|rerank|\b(bge|gte|e5|m3e)\b", re.IGNORECASE)


def import_command(command: EngineCommand, profile: EngineProfile) -> ImportedEngine | None:
    """Converts a vLLM command to engine settings. Returns ``None`` if the command starts no vLLM.

    Secrets move into a ``config`` file among ``secret_files``, and ``device-ids`` becomes ``device_indexes``. The args
    get vLLM's defaults where kvtierd would choose otherwise. Raises ``ValueError`` for a command that cannot be
    understood.
    """
    argv = without_middleware(command.argv)
    line = read_engine_line(argv, "", "given")
    if line is None or line.kind != "vllm":
        return None
    is_serve = argv[-len(line.words) - 1] == "serve"
    line, options, file_secrets, remarks = join_config_file(line, command, profile)
    if len(options.plain) > 1:
        raise ValueError(f"{options.plain[1]!r} is neither the model nor the value of an option")
    given = options.values
    given["model"] = options.plain or given.pop("model-tag", []) or given.get("model") or []
    if not given["model"]:
        raise ValueError("the command names no model")
    args = {k: v for k, v in options.as_args().items() if k != "model" and not k.startswith(_TRANSFER)}
    if args.get("config") in command.files:
        del args["config"]
    host = args.pop("host", "0.0.0.0")
    settings = {
        "model": given["model"][0],
        "host": host,
        "port": args.pop("port", 8000),
        "python": line.python,
    }
    try:
        store = _find_other_store(line)
        keeps_store = bool(store) and command.keep_store
        if keeps_store:
            role, table = _import_kept_store(line)
        else:
            role, table = _import_transfer_options(line.transfer, line.connectors, line.stores)
    except (ValueError, TypeError, AttributeError) as error:
        raise ValueError(f"--{_TRANSFER} cannot be read: {error}") from None
    if store and not keeps_store:
        remarks.append(f"its L3 is {store}; it gets MemCache {'instead' if line.stores else 'beside that'}")
    remarks += _choose_l3_of_embedding(args, line, given["model"][0])
    workers = count_workers(args, Remarks())
    rank_of = identify_whole_engine(args)
    rank = read_count(args, RANK_OPTION, Remarks(), default=0, minimum=0)
    if command.local_ranks > 1:
        join_ranks(args, command.local_ranks, settings["port"])
    device_indexes = _parse_device_ids(args.pop("device-ids")) if workers and "device-ids" in args else ()
    files = {}
    secrets = {
        name: [command.env[variable]] for name, variable in _SECRETS.items() if command.env.get(variable)
    }
    for name in (*_SECRETS, *file_secrets):
        if args.pop(name, None) is not None:
            secrets[name] = given[name]
    if numbered_keys := find_numbered_keys(command.env):
        secrets["api-key"] = list(numbered_keys.values())
    if secrets:
        if "config" in args:
            raise ValueError(f"move the secret {next(iter(secrets))} into {args['config']}")
        args["config"] = f"{command.secret_stem}.yaml"
        files[args["config"]] = json.dumps({name: _config_value(words) for name, words in secrets.items()})
    # These also add options to `args`.
    remarks_of_part = _keep_placement(args)
    remarks += remarks_of_part
    if not is_serve:
        _keep_one_api_server(args)
    elif not remarks_of_part:  # a part is always planned with vllm serve, which has its own default
        remarks += _keep_api_servers(args, command.env)
    if role != "both":
        settings["role"] = role
    reasons = dict(REASONS)
    if keeps_store:
        reasons |= _REASONS_WITH_KEPT_STORE
    if command.local_ranks > 1:
        reasons |= _REASONS_OF_JOINED_RANKS
    if argv != command.argv:  # the guard is no setting, but a difference to a command without it
        given["middleware"] = [value for option, value in pairwise(command.argv) if option == "--middleware"]
    return ImportedEngine(
        settings=settings | {"args": args | table},
        options={name: values for name, values in given.items() if name not in file_secrets},
        workers=workers,
        device_indexes=device_indexes,
        uses_pool=line.uses_memcache,
        other_store=store,
        api_key=next(iter(secrets.get("api-key", ())), ""),
        moved_variables=(*_SECRETS.values(), *numbered_keys),
        secret_files=files,
        reasons=reasons,
        remarks=tuple(remarks),
        rank_of=rank_of,
        rank=rank,
    )


def _choose_l3_of_embedding(args: dict[str, Any], line: EngineLine, model: str) -> list[str]:
    """Sets ``l3`` in the args of an embedding engine if the plan would change how it runs. Returns remarks.

    An engine that embeds by its options and has used MemCache gets "on". An engine without a connector that embeds only
    by its model's name gets "off", and a remark.
    """
    if embedding_sign(args):
        if line.uses_memcache:
            args[L3_KEY] = "on"
        return []
    is_known_to_generate = bool(line.connectors) or "generate" in (args.get("runner"), args.get("task"))
    # The plan cannot look at a model that is on a hub or in an image, and a connector may end such an engine.
    if is_known_to_generate or not _EMBEDDING_NAME.search(model.rstrip("/").rpartition("/")[2]):
        return []
    args[L3_KEY] = "off"
    return [
        f"by its name it embeds or reranks, so it gets no pool; if it generates, remove {L3_KEY} from its args"
    ]


def _config_value(words: list[str]) -> str | list[str] | bool:
    """Returns an option's values as a ``--config`` file has them: one string, a list, or True for a switch."""
    if words in ([], [""]):
        return True
    return words[0] if len(words) == 1 else words


def _parse_device_ids(value: object) -> tuple[int, ...]:
    """Parses ``--device-ids`` into indexes among the visible devices. Raises ``ValueError`` if it is malformed."""
    if not re.fullmatch(r"[0-9]{1,2}( *, *[0-9]{1,2})*", str(value)):
        raise ValueError(f"--device-ids is {value!r}, not a list of numbers")
    return tuple(map(int, str(value).split(",")))


def _keep_one_api_server(args: dict[str, Any]) -> None:
    """Sets ``api-server-count`` to 1 in args with which ``vllm serve`` could run more.

    The API server's own module runs one, whatever its options say. kvtierd may plan ``vllm serve`` instead.
    """
    if API_SERVERS_OPTION in args or read_count(args, "data-parallel-size", Remarks()) > 1:
        args[API_SERVERS_OPTION] = 1


def _keep_api_servers(args: dict[str, Any], env: Mapping[str, str]) -> list[str]:
    """Writes the default server count of ``vllm serve`` into the args if it is above 1, and returns a remark.

    kvtierd may plan the API server's own module instead. Args that have a count or are headless stay unchanged.
    """
    count = default_api_servers(args, env)
    if count == 1 or API_SERVERS_OPTION in args or args.get("headless"):
        return []
    args[API_SERVERS_OPTION] = count
    return [
        f"vllm serve runs an API server for each data-parallel rank. 0.13 ran one; there, remove {API_SERVERS_OPTION}"
    ]


def _keep_placement(args: dict[str, Any]) -> list[str]:
    """Writes vLLM's defaults into the args of a multi-host engine, since kvtierd would derive other values.

    Returns a remark for such an engine, and ``[]`` for any other.
    """
    size = read_count(args, "data-parallel-size", Remarks())
    if read_count(args, "nnodes", Remarks()) > 1:
        defaults = {"node-rank": 0, "master-addr": "127.0.0.1"}
    elif count_local_ranks(args, size, Remarks()) < size and args.get("data-parallel-backend") != "ray":
        defaults = {"data-parallel-address": "127.0.0.1", RPC_PORT_OPTION: VLLM_RPC_PORT}
    else:
        return []
    args |= {name: value for name, value in defaults.items() if name not in args}
    if args.get("node-rank"):
        args.setdefault("headless", False)
    together = "with their hosts in [cluster] and in its nodes, kvtierd restarts them together"
    others = "Import all ranks of a host in one command, and the parts on other hosts under the same name"
    return [f"it is one part of an engine. {others}; {together}"]


def _import_transfer_options(outer: Any, connectors: Any, stores: Any) -> tuple[str, dict[str, Any]]:
    """Returns the engine's role, and args with a ``kv-transfer`` table of all that kvtierd does not set itself.

    Drops the store's back end and lookup port, and null values. Without a connector beside the pool's, the role is
    always "both"; more than one raises ``ValueError``.
    """
    if outer is None:
        return "both", {}
    others = [c for c in connectors if c not in stores and c.get("kv_connector") != "MultiConnector"]
    if len(others) > 1:
        raise ValueError("kvtierd runs one connector beside the pool's, and this has more")
    table: dict[str, Any] = {}
    for store in stores:
        managed_keys = ("backend", "lookup_rpc_port", "mooncake_rpc_port")
        table |= {
            k: v for k, v in (store.get("kv_connector_extra_config") or {}).items() if k not in managed_keys
        }
    role = role_of(outer)
    # Of a MultiConnector's own table, the engine reads only these.
    outermost = {name: value for name, value in extra_config_of(outer).items() if name in OUTERMOST_OPTIONS}
    if not others:
        table |= outermost
    for other in others:
        extra = dict(other.get("kv_connector_extra_config") or {}) | outermost
        table |= {side: extra.pop(side) for side in SIDES if side in extra}
        if other.get("kv_port"):
            table["kv_port"] = int(other["kv_port"])
        if extra:
            table["kv_connector_extra_config"] = extra
        if role == "both" or other["kv_connector"] != DEFAULT_CONNECTOR:
            table["kv_connector"] = other["kv_connector"]
    # The outermost connector comes last, so that its fields win.
    for connector in (*others, outer):
        table |= {k: connector[k] for k in (*DIRECT_FIELDS, "kv_load_failure_policy") if k in connector}
    table = {key: value for key, value in table.items() if value is not None}
    if not others:
        role = "both"  # prefill and decode need a connector between them
    args = {OPTIONS_KEY: table} if table else {}
    return role, args


def _find_other_store(line: EngineLine) -> str:
    """Returns the name of the engine's store back end or connector; "" if it has none, or uses MemCache."""
    if line.uses_memcache:
        return ""
    for connector in line.stores:
        extra = connector.get("kv_connector_extra_config") or {}
        return str(extra.get("backend", "mooncake"))  # vllm-ascend's default
    names = (str(connector.get("kv_connector")) for connector in line.connectors)
    return next((name for name in names if _STORE_NAMES.search(name)), "")


def _import_kept_store(line: EngineLine) -> tuple[str, dict[str, Any]]:
    """Returns the role, and the ``args`` that give the engine its connectors as they were, and no pool.

    Drops null values and unknown fields of the outer connector. ``kv_port`` is the last that any connector names.
    """
    outer = line.connectors[0]
    table = {name: _without_nulls(outer[name]) for name in _KEPT_FIELDS if outer.get(name) is not None}
    # The plan must know the port that is really used, which within a MultiConnector is an inner one's.
    if ports := [connector["kv_port"] for connector in line.connectors if connector.get("kv_port")]:
        table["kv_port"] = int(ports[-1])
    return role_of(outer), {L3_KEY: "off", OPTIONS_KEY: table}


def _without_nulls(value: Any) -> Any:
    """Returns the value without table entries that are ``None``, at any depth. TOML has no null."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value
