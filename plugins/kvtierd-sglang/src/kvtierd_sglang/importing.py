"""Converts an SGLang command to settings, for ``kvtierctl import``. No I/O."""

import json
import re
from typing import Any, Final

from kvtierd.plugin_api import (
    EngineCommand,
    EngineProfile,
    ImportedEngine,
    Remarks,
    join_config_file,
    read_engine_line,
)
from kvtierd_sglang.cards import CARD_FLAGS, card_indexes
from kvtierd_sglang.flags import BACKEND_FLAG, EXTRA_CONFIG, read_options
from kvtierd_sglang.sizing import count_ranks

_SECRETS: Final = ("api-key", "admin-api-key")
_POOL_FILE_VARIABLE: Final = "SGLANG_HICACHE_MEMCACHE_CONFIG_PATH"
_L2_SWITCHES: Final = ("enable-hierarchical-cache", "enable-hicache")
# Keys of the storage backend's JSON, and their names in mmc-local.conf.
_POOL_KEYS: Final = {
    "meta_service_url": "ock.mmc.meta_service_url",
    "config_store_url": "ock.mmc.local_service.config_store_url",
    "hcom_url": "ock.mmc.local_service.hcom_url",
    "log_level": "ock.mmc.log_level",
    "world_size": "ock.mmc.local_service.world_size",
    "protocol": "ock.mmc.local_service.protocol",
    "dram_size": "ock.mmc.local_service.dram.size",
    "max_dram_size": "ock.mmc.local_service.max.dram.size",
}
REASONS: Final = {
    "host": "kvtierd always names it; the engine listens where it did",
    "port": "kvtierd always names it; clients reach the engine where they did",
    **dict.fromkeys(("enable-metrics", "enable-cache-report"), "kvtierd reads hit rates and hangs from it"),
    "allowed-media-domains": "no client can make it fetch a URL or open a file any more; if they must, list the domains"
    " in its args",
    "uvicorn-access-log-exclude-prefixes": "keeps kvtierd's own polling out of the log",
    **dict.fromkeys(_L2_SWITCHES, "SGLang moves KV to and from the pool through L2"),
    "hicache-storage-backend": "kvtierd connects the engine to its pool, with keys that name its weights",
    "hicache-size": "kvtierd divides the engine's l2 by its ranks",
    "tp-size": "one rank for each device",
    "disaggregation-": "kvtierd derives it from the engine's role",
    "node-rank": "kvtierd derives it for an engine over several hosts",
    **dict.fromkeys(_SECRETS, "secrets are in a file of mode 0600: every user can read a command line"),
    "config": "options are in the settings, and secrets in a file of mode 0600: every user can read a command line",
    **dict.fromkeys(CARD_FLAGS, "the engine sees only its devices"),
    _POOL_FILE_VARIABLE: "kvtierd configures the pool from its own settings",
    "PYTHONHASHSEED": "engines find each other's blocks only with the same seed",
}


def import_command(command: EngineCommand, profile: EngineProfile) -> ImportedEngine | None:
    """Converts an SGLang command to engine settings. Returns ``None`` if the command starts no SGLang.

    Flags that kvtierd sets are dropped, and so is another store unless ``keep_store``. Secrets move into a ``config``
    file among ``secret_files``, and ``hicache-size`` becomes ``l2`` for all ranks of the host. Raises ``ValueError``
    for a command that cannot be understood.
    """
    line = read_engine_line(command.argv, "", "given")
    if line is None or line.kind != "sglang":
        return None
    line, options, file_secrets, remarks = join_config_file(line, command, profile)
    given = options.values
    given["model"] = given.pop("model-path", []) or given.get("model") or options.plain[:1]
    if stray := [word for word in options.plain if word not in given["model"]]:
        raise ValueError(f"{stray[0]!r} is neither the model nor the value of an option")
    if not given["model"]:
        raise ValueError("the command names no model")
    args = {
        k: v
        for k, v in options.as_args().items()
        if k not in {"model", "enable-metrics", "enable-cache-report"}
    }
    if args.get("config") in command.files:
        del args["config"]
    settings = {
        "model": given["model"][0],
        "host": args.pop("host", "127.0.0.1"),
        "port": args.pop("port", 30000),
    }
    role = args.pop("disaggregation-mode", "null")
    if role != "null":
        settings["role"] = role
        args.setdefault("disaggregation-transfer-backend", "mooncake")  # SGLang's default, and not kvtierd's
    storage_option = args.pop(EXTRA_CONFIG, {})
    backend = args.pop(BACKEND_FLAG, "")
    other_store = "" if line.uses_memcache else str(backend)
    storage = _read_pool_file(command, remarks) if line.uses_memcache else {}
    # As in SGLang, the option's keys win over the file's.
    storage |= {} if other_store else _parse_storage_options(storage_option, command, remarks)
    if other_store and command.keep_store:
        args |= _kept_store_args(other_store, storage_option, command)
    elif other_store:
        remarks.append(f"its L3 is {other_store}; it gets MemCache instead")
    elif line.uses_memcache and "is-embedding" in args:
        args["l3"] = "on"  # it has shown that it can use the pool
    if not backend and role != "decode" and args.keys() & _L2_SWITCHES:
        args["l2"] = "on"  # it keeps its L2 even if it gets no pool
    # The pool's keys are moved out of `storage`; what remains goes back into the engine's args below.
    memcache = {name: str(storage.pop(key)) for key, name in _POOL_KEYS.items() if key in storage}
    checked = read_options(args, Remarks(), ready_deadline_seconds=1, drain_seconds=1)
    workers = max(1, count_ranks(checked) // checked.number("nnodes"))
    device_indexes = card_indexes(checked, workers) if args.keys() & CARD_FLAGS else ()
    for name in CARD_FLAGS:
        if not re.fullmatch(r"[0-9]{1,2}", str(value := args.pop(name, 0))):
            raise ValueError(f"--{name} is {value!r}, not a number of cards")
    for switch in _L2_SWITCHES:
        args.pop(switch, None)
    if storage:
        args[EXTRA_CONFIG] = storage
    size_gb = args.pop("hicache-size", 0)
    if size_gb and role != "decode":
        settings["l2"] = f"{int(size_gb) * workers}GB"
        args.pop("hicache-ratio", None)  # SGLang ignores it beside a size
    # Writes out SGLang's default; kvtierd would otherwise give it one rank for each device.
    if not checked.has_rank_flags():
        args["tp-size"] = 1
    if "disable-radix-cache" in args and role != "decode":
        args |= {"l2": "off", "l3": "off"}
        remarks.append(
            "with disable-radix-cache it gets no pool; to give it one, import it without that option"
        )
    files = {}
    secrets = {}
    for name in (*_SECRETS, *file_secrets):
        if args.pop(name, None) is not None:
            # The pop has taken the secret off the command line. `given` has its text as it was written.
            secrets[name] = "".join(given[name])
    if secrets:
        if "config" in args:
            raise ValueError(f"--{next(iter(secrets))} is a secret; move it into {args['config']}")
        args["config"] = f"{command.secret_stem}.yaml"
        files[args["config"]] = json.dumps(secrets)
    return ImportedEngine(
        settings=settings | {"python": line.python, "args": args},
        options={name: values for name, values in given.items() if name not in file_secrets},
        workers=workers,
        device_indexes=device_indexes,
        uses_pool=line.uses_memcache,
        other_store=other_store,
        memcache=memcache,
        api_key=secrets.get("api-key", ""),
        secret_files=files,
        moved_variables=(_POOL_FILE_VARIABLE,),
        reasons=REASONS,
        remarks=tuple(remarks),
    )


def _kept_store_args(backend: str, storage_option: Any, command: EngineCommand) -> dict[str, Any]:
    """Returns the ``args`` that give the engine its storage back end as it was, and no pool.

    A relative ``@FILE`` is replaced by its options, and raises ``ValueError`` if it cannot be read.
    """
    is_relative_file = isinstance(storage_option, str) and re.match(r"@[^/]", storage_option)
    if is_relative_file:  # the engine will run in another directory
        if storage_option not in command.files:
            raise ValueError(f"{storage_option[1:]} cannot be read here; write its absolute path")
        storage_option = _parse_storage_options(storage_option, command, [])
    args = {"l3": "off", BACKEND_FLAG: backend}
    return args | {EXTRA_CONFIG: storage_option} if storage_option else args


def _read_pool_file(command: EngineCommand, remarks: list[str]) -> dict[str, Any]:
    """Returns the storage backend's options from the file that SGLang's variable names; none without the variable.

    A file that ``command.files`` lacks adds a remark and gives none. Raises ``ValueError`` unless it is a JSON object.
    """
    path = command.env.get(_POOL_FILE_VARIABLE)
    if not path:
        return {}
    return _parse_storage_options(
        f"@{path}", command, remarks, source=f"{path}, which {_POOL_FILE_VARIABLE} names,"
    )


def _parse_storage_options(
    value: Any, command: EngineCommand, remarks: list[str], *, source: str = f"--{EXTRA_CONFIG}"
) -> dict[str, Any]:
    """Returns the storage back end's options, given as a table, as JSON or as ``@FILE``, without nulls.

    A file that ``command.files`` lacks adds a remark and gives no options. Anything but a JSON object raises
    ``ValueError``, whose message calls the value ``source``.
    """
    if isinstance(value, str) and value.startswith("@") and value not in command.files:
        remarks.append(f"{value[1:]} cannot be read here, so the pool's settings in it are not taken over")
        return {}
    try:
        table = json.loads(command.files.get(value, value)) if isinstance(value, str) else value
        return {key: item for key, item in table.items() if item is not None}
    except (ValueError, AttributeError) as error:
        raise ValueError(f"{source} is not a JSON object: {error}") from None
