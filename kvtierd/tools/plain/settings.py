"""Reduces a node's settings to what can run without kvtierd, and names the rest."""

from collections.abc import Iterator

from kvtierd.settings import Settings


def reduce_settings(settings: Settings, directory: str) -> Settings:
    """Returns the settings without the parts that need the daemon, and with state and logs in the directory.

    Gateway, endpoint, SSDs, MemCache's TLS, host alias and ``l3_switch`` go. A cluster gets a fixed master.
    """
    paths = {"state": directory, "logs": f"{directory}/logs"}
    changes: dict[str, object] = {
        "paths": settings.paths.model_copy(update=paths),
        "meta": settings.meta.model_copy(update={"endpoint": "direct", "host_alias": False, "tls": False}),
        "engine": tuple(engine.model_copy(update={"l3_switch": False}) for engine in settings.engine),
        "gateway": None,
    }
    if settings.has_pool:
        changes["pool"] = settings.pool.model_copy(update={"ssd": ()})
    if settings.cluster.mode != "standalone":
        fixed_master = {"mode": "static", "master": _choose_master(settings)}
        changes["cluster"] = settings.cluster.model_copy(update=fixed_master)
    return settings.model_copy(update=changes)


def name_dropped_settings(settings: Settings) -> Iterator[str]:
    """Yields a sentence for each of these settings that has no plain form."""
    if settings.cluster.mode != "standalone":
        yield (
            f"[cluster]: the MetaService runs on {_choose_master(settings)}, without failover and without TLS."
            " Write such a directory on every host."
        )
    if settings.meta.tls:
        yield "[meta] tls: MemCache runs without TLS, since the daemon prepares its keys and libraries."
    if settings.pool.ssd:
        yield "[pool] ssd: the disks are not used, since the SSD tier is unsafe without the endpoint."
    if settings.gateway is not None:
        yield (
            "[gateway]: clients must call the engines themselves, without the gateway's key and TLS."
            " Prefill and decode engines need a proxy of yours."
        )
    for engine in settings.engine:
        if engine.l3_switch:
            yield f"l3_switch of engine {engine.name}: its L3 stays attached, and it gets no admin key."
        if engine.memory_max is not None and engine.runner == "host":
            yield f"memory_max of engine {engine.name}: its memory has no limit."


def _choose_master(settings: Settings) -> str:
    """Returns the MetaService's node: ``[cluster] master``, or else the first node by name.

    Only shared settings decide, so that the scripts of all hosts agree.
    """
    return settings.cluster.master or min(peer.name for peer in settings.cluster.nodes)
