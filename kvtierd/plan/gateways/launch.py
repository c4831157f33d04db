"""Plans the gateway's unit, and which of this node's engines are its workers."""

import unicodedata
from collections.abc import Sequence

from kvtierd.base.foreign import describe_exception
from kvtierd.plan.engines.launch import PlannedEngine
from kvtierd.plan.gateway import MAX_SERVED_NAME_CHARS, GatewayContext, GatewayLaunch
from kvtierd.plan.gateways.door import SERVER_RESTARTS, plan_door, plan_readiness
from kvtierd.plan.gateways.models import ServedModels, plan_served_models
from kvtierd.plan.model import (
    LOCAL_TLS,
    SECRET_MARK,
    FileSpec,
    GatewayPlan,
    HttpProbe,
    UnitSpec,
    Worker,
)
from kvtierd.plan.network.addresses import (
    LOOPBACK,
    WILDCARDS,
    bracket_ipv6,
    is_loopback,
    local_address,
    node_address,
)
from kvtierd.plan.network.closed_ports import gateway_nodes, has_door, is_for_gateway, remote_gateways
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.units import engine_id, gateway_id
from kvtierd.settings import GatewaySettings, Settings

DEFAULT_METRICS_PORT = 29000
GATEWAY_USER = "kvtier-gateway"  # the packages make it


def plan_gateway(
    node: NodeContext, engines: Sequence[PlannedEngine]
) -> tuple[GatewayPlan | None, list[UnitSpec], list[FileSpec]]:
    """Returns the gateway's plan (``None`` without [gateway]), and the units and files of this node's gateway and door.

    Claims the gateway's ports, and adds notes and refusals to ``node``. A missing or failing driver gives no unit.
    """
    settings = node.settings.gateway
    if settings is None:
        return None, [], []
    served = plan_served_models(node, settings, engines)
    plan = _plan_workers(node, settings, engines, served)
    settings = settings.model_copy(update={"user": settings.user or node.toolchain.gateway_user})
    units: list[UnitSpec] = []
    files: list[FileSpec] = []
    if node.name in plan.nodes:
        plan, units, files = _plan_local_gateway(node, settings, plan, served)
    elif node.standalone:
        node.remarks.note("gateway.elsewhere", f"no gateway runs here: [gateway] nodes lacks {node.name}")
    if has_door(node.settings, node.name):
        door, door_file = plan_door(node, settings, gateway_directory(node.settings))
        return plan, [*units, door], [*files, door_file]
    return plan, units, files


def _plan_local_gateway(
    node: NodeContext, settings: GatewaySettings, plan: GatewayPlan, served: ServedModels
) -> tuple[GatewayPlan, list[UnitSpec], list[FileSpec]]:
    unit_id = gateway_id(settings.name)
    _note_shared_user(node, settings.user)
    directory = gateway_directory(node.settings)
    context = GatewayContext(
        settings=settings,
        python=settings.python or node.toolchain.python,
        own_python=node.toolchain.python,
        metrics_port=_claim_ports(node, settings, unit_id),
        conf_dir=directory,
        workers_file=f"{directory}/workers.json",
        admin_key_file=admin_key_file(node.settings),
        disaggregated=plan.disaggregated,
        aliases=served.aliases,
    )
    launch = _ask_driver_for_launch(node, context)
    if launch is None:
        return plan, [], []
    if not is_loopback(settings.host) and settings.api_key_file is None:
        node.remarks.note(
            "gateway.open",
            f"the gateway listens on {settings.host} and asks for no key; to require one: [gateway] api_key_file",
        )
    key = FileSpec(path=context.admin_key_file, mode="0600", content=f"{SECRET_MARK}\n")
    files = [f.model_copy(update={"user": settings.user}) if f.private else f for f in (key, *launch.files)]
    tls = LOCAL_TLS if settings.tls_cert_file else None
    url = f"{'https' if tls else 'http'}://{local_address(settings.host, settings.port)}"
    unit = UnitSpec(
        id=unit_id,
        kind="gateway",
        name=settings.name,
        argv=launch.argv,
        env={**node.toolchain.base_env, **launch.env},
        user=settings.user,
        files=tuple(f.path for f in files),
        # No secret_files: a gateway must not print its keys, and the systemd backend refuses units that may.
        ports=(settings.port, context.metrics_port),
        readiness=plan_readiness(HttpProbe(url=url + launch.health_path, tls=tls)),
        restart=SERVER_RESTARTS,
        stop=launch.stop,
        restarts_in_place=launch.restarts_in_place,
    )
    local = {
        "unit": unit_id,
        "url": url,
        "metrics_url": f"http://{LOOPBACK}:{context.metrics_port}/metrics",
        "workers_file": context.workers_file,
        "workers_call": launch.workers_call,
    }
    return plan.model_copy(update=local), [unit], files


def gateway_directory(settings: Settings) -> str:
    return f"{settings.paths.state}/gateway"


def admin_key_file(settings: Settings) -> str:
    """Returns the path of the generated key of the gateway's control plane. The gateway's user owns the file."""
    return f"{gateway_directory(settings)}/admin.key"


def _note_shared_user(node: NodeContext, user: str | None) -> None:
    """Adds a note if the gateway runs as the same user as MemCache or an engine."""
    if user in node.settings.unit_users:
        node.remarks.note(
            "gateway.shared-user",
            f"the gateway runs as {user}, as other units do: they can read its keys and add workers to it;"
            f" name a user of its own in [gateway] user (the packages make {GATEWAY_USER}), and give it the key files",
        )


def _claim_ports(node: NodeContext, settings: GatewaySettings, unit_id: str) -> int:
    """Claims the gateway's API port and metrics port, and returns the metrics port."""
    node.ports.claim(settings.port, unit_id, "HTTP API", address=settings.host, setting="[gateway] port")
    setting = "[gateway] metrics_port"
    if settings.metrics_port:
        return node.ports.claim(settings.metrics_port, unit_id, "metrics", setting=setting)
    return node.ports.claim_default(DEFAULT_METRICS_PORT, unit_id, "metrics", setting=setting, avoid=set())


def _ask_driver_for_launch(node: NodeContext, context: GatewayContext) -> GatewayLaunch | None:
    """Returns the driver's launch, and adds its notes and refusals to the plan's.

    If the driver is missing or fails, returns ``None`` with a note, and only the gateway is left out of the plan.
    """
    name = context.settings.plugin
    if name not in node.gateways:
        node.remarks.note(
            "gateway.plugin-missing",
            f"the gateway is left out: no installed plugin has the driver {name!r}"
            f" (installed: {', '.join(sorted(node.gateways)) or 'none'})",
        )
        return None
    try:
        # A plugin's driver is a kvtierd.drivers.BoundedGateway, which raises if the call hangs.
        launch = GatewayLaunch.model_validate(node.gateways[name].launch(context))
    except Exception as error:  # noqa: BLE001 - a plugin may raise anything
        node.remarks.note(
            "gateway.plugin-failed",
            f"the gateway is left out: its driver {name!r} failed: {describe_exception(error)}",
        )
        return None
    node.remarks.notes += launch.notes
    node.remarks.refusals += launch.refusals
    return launch


def _plan_workers(
    node: NodeContext, settings: GatewaySettings, engines: Sequence[PlannedEngine], served: ServedModels
) -> GatewayPlan:
    """Returns a plan in which each local engine is a worker or has a reason for its exclusion.

    Adds refusals for an unclear model and for a worker whose API key the gateway lacks. Adds notes for a missing role
    or handover, other weights, and an engine that remote gateways cannot reach.
    """
    nodes = gateway_nodes(node.settings, node.name)
    model = _resolve_gateway_model(node, settings, served)
    roles = {e.role for e in node.settings.engine if is_for_gateway(node.settings, e)}
    disaggregated = bool(roles - {"both"})
    # If one half of the pair is missing, the gateway falls back on the engines of role both, if there are any.
    missing = {"prefill", "decode"} - roles
    if disaggregated and missing:
        disaggregated = "both" not in roles
        node.remarks.note("gateway.roles", f"these settings have no {missing.pop()} engine for the gateway")
    address = node_address(node.settings.cluster, node.name)
    remote = remote_gateways(node.settings, node.name)
    workers = {}
    # node.engines also has those whose driver failed. The loop replaces or deletes the entry of each planned one.
    excluded = {engine_id(e.name): "it is left out of the plan" for e in node.engines}
    for planned in engines:
        engine = planned.settings
        unit_id = engine_id(planned.settings.name)
        local_only = bool(remote) and engine.has_host and is_loopback(engine.host)
        on_loopback = bool(remote) and not engine.has_host
        name = served.names.get(engine.name, "")
        why = _why_no_worker(planned, settings.model, disaggregated=disaggregated)
        # plan_served_models gives every value of names an entry in models.
        has_other_weights = bool(name) and served.models[name] != engine.model
        if why is None and has_other_weights and not settings.mixed_weights:
            why = describe_weights_mismatch(engine.model, name, served.models[name])
            node.remarks.note("gateway.model", f"engine {engine.name} stays out of the gateway: {why}")
        if local_only and why is None:
            problem = (
                f"its host is {engine.host}, so the gateway on {', '.join(remote)} does not get it;"
                " remove host from its [[engine]]"
            )
            node.remarks.note("gateway.loopback", f"engine {engine.name}: {problem}")
            # A gateway on this node can still reach it, so it is excluded only if there is none.
            if node.name not in nodes:
                why = problem
        if why is not None:
            excluded[unit_id] = why
            continue
        del excluded[unit_id]
        _check_served_name(node, engine.name, name)
        if engine.api_key_file and not settings.api_key_file:
            node.remarks.refuse(
                "gateway.engine-key",
                f"engine {engine.name} requires an API key, and the gateway has none",
                "set [gateway] api_key_file, since the gateway would open the engine to everybody",
            )
        elif engine.api_key_file and engine.api_key_file == settings.api_key_file:
            node.remarks.note(
                "gateway.shared-key",
                f"engine {engine.name} has the gateway's key file, so the last key in it opens the engine and must stay"
                " last; give the engine a key and an api_key_file of its own",
            )
        if engine.role != "both" and not planned.launch.handover and planned.launch.bootstrap_port is None:
            node.remarks.note(
                "gateway.no-handover",
                f"engine {engine.name} hands KV over in no way that a gateway knows, so decode engines compute each"
                " prompt again unless they find it in the pool",
            )
        url = planned.context.url
        if on_loopback or (engine.host in WILDCARDS and not node.standalone):
            url = f"http://{bracket_ipv6(address)}:{planned.context.port}"
        workers[unit_id] = Worker(
            id=f"{node.name}/{engine.name}",
            url=url,
            model=engine.model,
            role=engine.role,
            bootstrap_port=planned.launch.bootstrap_port,
            local_only=local_only,
            served_name=name,
            handover=planned.launch.handover,
            rank_ports=tuple(planned.launch.rank_ports.values()),
            on_loopback=on_loopback,
            max_running_requests=planned.launch.max_running_requests,
            reports_cached_tokens=planned.launch.reports_cached_tokens,
        )
    return GatewayPlan(
        driver=settings.plugin,
        nodes=nodes,
        model=model,
        models=served.models,
        disaggregated=disaggregated,
        workers=workers,
        excluded=excluded,
        handover_ports=_list_handover_ports(node, engines),
    )


def _list_handover_ports(node: NodeContext, engines: Sequence[PlannedEngine]) -> dict[str, tuple[int, ...]]:
    """Parts without HTTP have them too, and so has an engine that lacks its partner."""
    ports = {
        engine_id(each.settings.name): sorted(
            set(filter(None, (each.launch.bootstrap_port, *each.launch.handover_ports)))
        )
        for each in engines
        if each.settings.role != "both" and is_for_gateway(node.settings, each.settings)
    }
    return {unit: tuple(numbers) for unit, numbers in ports.items() if numbers}


def describe_weights_mismatch(model: str, name: str, served_model: str) -> str:
    """Returns the reason for excluding an engine whose model is not the one that its served name stands for."""
    return f"its model is {model!r}, and {name!r} is {served_model!r}; [gateway] mixed_weights allows both"


def _why_no_worker(planned: PlannedEngine, model: str | None, *, disaggregated: bool) -> str | None:
    """Returns why the engine's model, role or lack of HTTP keeps it out of the gateway, or ``None``."""
    engine = planned.settings
    if model not in {None, engine.model}:
        return f"its model is {engine.model!r}, and the gateway serves {model!r}"
    if not planned.launch.serves_http:
        return "it is a part of an engine whose HTTP API is on another node"
    if disaggregated and engine.role == "both":
        return "the gateway pairs prefill and decode engines, and its role is both"
    if not disaggregated and engine.role != "both":
        return f"its role is {engine.role}, and no engine has the other role"
    return None


def _resolve_gateway_model(node: NodeContext, settings: GatewaySettings, served: ServedModels) -> str | None:
    """Returns [gateway] model, else the engines' only model, else ``None``.

    If no engine has that model, adds a refusal, or in a cluster a note. Also adds a refusal if several models cannot be
    told apart and ``mixed_weights`` is off.
    """
    models = sorted({engine.model for engine in node.settings.engine})
    listed = ", ".join(map(repr, models))
    hint = "set [gateway] model to the model of the engines that it should serve"
    if settings.model is None:
        unnamed = [e.name for e in node.engines if e.plugin in node.drivers and e.name not in served.names]
        if len(models) > 1 and unnamed and not settings.mixed_weights:
            message = f"the engines have {listed}, and the driver of {unnamed[0]} does not say under which name it serves"
            node.remarks.refuse("gateway.model", message, hint)
        return models[0] if len(models) == 1 else None
    if models and settings.model not in models:
        message = f"no engine has the gateway's model {settings.model!r}; they have {listed}"
        if node.standalone:
            node.remarks.refuse("gateway.model", message, hint)
        else:  # other nodes may have engines that these settings lack
            node.remarks.note("gateway.model", message)
    return settings.model


def _check_served_name(node: NodeContext, engine: str, name: str) -> None:
    """Refuses a name that other nodes and the figures of traffic would know only in another spelling."""
    odd_char = next((char for char in name if not char.isprintable()), None)
    if odd_char is not None:
        fault = (
            f"has the character U+{ord(odd_char):04X} ({unicodedata.name(odd_char, 'a control character')})"
        )
    elif len(name) > MAX_SERVED_NAME_CHARS:
        fault = f"has more than {MAX_SERVED_NAME_CHARS} characters"
    else:
        return
    node.remarks.refuse(
        "gateway.served-name",
        f"the served name {name[:80]!r} of engine {engine} {fault}, so the gateway could not route by it",
        'write another one, as in args.served-model-name = "NAME"',
    )
