"""Renders SGLang's L3 configuration (``npu_memcache``, MetaService) and the requests that attach and detach L3."""

import json
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import (
    IDENTITY_MARK,
    KNOWN_VERSIONS,
    SECRET_MARK,
    ConfError,
    EngineContext,
    FileSpec,
    HttpCall,
    MmcVersion,
    Remarks,
    SglangMetaConf,
    SglangStorageConf,
    check_sglang_storage,
    render_sglang_meta,
    render_sglang_storage,
    resolve_version,
    uses_hcom,
)
from kvtierd_sglang.flags import EXTRA_CONFIG
from kvtierd_sglang.key_patch import KEY_FILE

BACKEND: Final = "npu_memcache"
BACKEND_PATH: Final = "/hicache/storage-backend"
META_FILE: Final = "metaservice_config.json"
IGNORED_KEY_CODES: Final = frozenset({"unknown-key", "key-too-new", "key-removed"})
"""The problems of a storage option at which SGLang only logs a warning."""
PREFETCH_THRESHOLD_TOKENS: Final = 1
"""Prompts from this length on are looked up in L3; SGLang's own default is 256 and leaves short prefixes out."""


def memcache_version(context: EngineContext, remarks: Remarks) -> MmcVersion:
    """Returns the MemCache release in the engine's interpreter; if that is unknown, the newest known one, with a note."""
    install = context.inventory.install_in(context.python)
    installed = install.memcache_version if install else None
    newest = KNOWN_VERSIONS[-1]
    if installed is None:
        where = "in the image" if context.runner == "docker" else f"in {context.python}"
        text = f"the version of MemCache {where} is not known; its JSON is written for {newest}"
        remarks.note("engine.memcache-version", text)
        return newest
    try:
        return resolve_version(installed)
    except ConfError as error:
        remarks.note("engine.memcache-version", f"{error.message}; SGLang's JSON is written for {newest}")
        return newest


def storage_json(context: EngineContext, extra: Mapping[str, Any], remarks: Remarks) -> str | None:
    """Renders the value of ``--hicache-storage-backend-extra-config``, or returns ``None`` after a refusal.

    MemCache's own TLS and invalid options are refused, and a key that SGLang would ignore is left out with a note. The
    identity's mark is appended to ``extra_backend_tag``.

    Every rank of the engine is one MemCache rank. With a pool holder of its own (placement standalone) it brings no
    memory; ``max_dram_size`` must be the largest of all ranks on every rank all the same.

    Args:
        context: The engine, with the pool of its node.
        extra: The operator's own keys: SGLang's (prefetch_threshold, ...) or further ones of LocalConfig.
        remarks: Takes the notes and refusals.
    """
    version = memcache_version(context, remarks)
    extra_keys = dict(extra)
    for problem in check_sglang_storage(json.dumps(extra_keys, default=str).encode(), version):
        if problem.code in IGNORED_KEY_CODES and problem.key in extra_keys:
            del extra_keys[problem.key]
            remarks.note(f"conf.{problem.code}", f"args: {EXTRA_CONFIG}: {problem.message}; {problem.hint}")
    threshold = extra_keys.pop("prefetch_threshold", PREFETCH_THRESHOLD_TOKENS)
    # Every key begins with the tag, and has no model besides. The operator's own tag still keeps engines apart.
    extra_keys["extra_backend_tag"] = f"{extra_keys.get('extra_backend_tag', '')}{IDENTITY_MARK}"
    if context.local_conf.extra.get("ock.mmc.tls.enable") == "true":
        remarks.refuse(
            "engine.memcache-tls",
            "[meta] tls = true: kvtierd writes no TLS keys into SGLang's JSON, so it cannot join the pool",
            'write [meta] endpoint = "relay": then traffic between nodes is encrypted by the endpoints',
        )
        return None
    try:
        base = SglangStorageConf.from_local(context.local_conf)
        fields = base.model_dump(exclude={"extra", "prefetch_threshold"})
        if not uses_hcom(context.local_conf.protocol):
            fields["hcom_url"] = None
        conf = SglangStorageConf(**fields, prefetch_threshold=threshold, extra=extra_keys)
        return render_sglang_storage(conf, version, a3=context.series == "A3")
    except ConfError as error:
        remarks.refuse(error.stable_code, f"args: {EXTRA_CONFIG}: {error.message}", error.hint)
    except ValueError as error:  # pydantic: a value of the wrong type
        details = "; ".join(str(error).splitlines()[1:3]).strip()
        hint = "numbers without quotes, sizes as text"
        remarks.refuse("conf.wrong-type", f"args: {EXTRA_CONFIG}: {details}", hint)
    return None


def metaservice_file(context: EngineContext, remarks: Remarks) -> FileSpec | None:
    """Returns SGLang's form of the MetaService's conf, with the addresses that engines use, or ``None`` after a refusal.

    kvtierd runs the MetaService itself; the file is for the operator's tools and agrees with it.
    """
    version = memcache_version(context, Remarks())  # storage_json has added its note
    conf = SglangMetaConf.from_meta(context.meta_conf).model_copy(
        update={
            "meta_service_url": context.meta_service_url,
            "config_store_url": context.config_store_url,
        }
    )
    try:
        # Only tools read it, so an address beyond loopback is no exposure.
        text = render_sglang_meta(conf, version, allow_exposed=True)
    except ConfError as error:
        remarks.refuse(error.stable_code, f"{META_FILE}: {error.message}", error.hint)
        return None
    return FileSpec(path=f"{context.work_dir}/{META_FILE}", content=text)


def admin_key_file(context: EngineContext) -> FileSpec:
    """Returns the file that gives SGLang its admin key by ``--config`` or the key patch, with a placeholder for it.

    A flag would show the key to every local user.
    """
    return FileSpec(
        path=f"{context.work_dir}/{KEY_FILE}", mode="0600", content=f"admin-api-key: {SECRET_MARK}\n"
    )


def attach_call(key_path: str, backend: str, extra_config: str | None) -> HttpCall:
    """Returns the idempotent request that attaches L3 to a running engine.

    Args:
        key_path: where the admin key is.
        backend: the storage backend's name.
        extra_config: the JSON text of its options, as in ``--hicache-storage-backend-extra-config``.
    """
    body = {"hicache_storage_backend": backend}
    if extra_config is not None:
        body["hicache_storage_backend_extra_config_json"] = extra_config
    return HttpCall(method="PUT", path=BACKEND_PATH, body=body, bearer_file=key_path, needs_idle=True)


def detach_call(key_path: str) -> HttpCall:
    """Returns the idempotent request that detaches L3 from a running engine."""
    return HttpCall(method="DELETE", path=BACKEND_PATH, bearer_file=key_path, needs_idle=True)
