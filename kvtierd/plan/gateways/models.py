"""The models that a gateway serves: their names, their aliases, and the weights that each name stands for."""

import collections
import dataclasses
from collections.abc import Callable, Sequence

from kvtierd.base.foreign import describe_exception
from kvtierd.plan.engines.launch import PlannedEngine
from kvtierd.plan.model import EngineTalk
from kvtierd.plan.network.closed_ports import is_for_gateway
from kvtierd.plan.node_context import NodeContext
from kvtierd.settings import EngineSettings, GatewaySettings


@dataclasses.dataclass(frozen=True, slots=True)
class ServedModels:
    """What the settings say of the engines behind the gateway, on all nodes.

    Attributes:
        names: Engine's name -> its served name, if its driver tells it.
        models: Served name -> the ``[[engine]] model`` of most engines under it.
        aliases: Further served name -> the first one.
    """

    names: dict[str, str]
    models: dict[str, str]
    aliases: dict[str, str]


def plan_served_models(
    node: NodeContext, gateway: GatewaySettings, local: Sequence[PlannedEngine]
) -> ServedModels:
    """Returns the served names, models and aliases of the gateway's engines, as their drivers tell them.

    An alias that two models claim, or that is a model's own name, is left out with a note.
    """
    engines = [e for e in node.settings.engine if is_for_gateway(node.settings, e)]
    all_names = {e.name: names for e in engines if (names := _resolve_served_names(node, e, local))}
    models_by_main_name: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    main_names_by_name: dict[str, set[str]] = collections.defaultdict(set)
    for engine in (e for e in engines if e.name in all_names):
        main_name = all_names[engine.name][0]
        models_by_main_name[main_name][engine.model] += 1
        for name in all_names[engine.name]:
            main_names_by_name[name].add(main_name)
    for name in (name for name, main_names in main_names_by_name.items() if len(main_names) > 1):
        node.remarks.note(
            "gateway.alias",
            f"the name {name!r} is served by engines of several models, so it is no alias at the gateway",
        )
    return ServedModels(
        names={engine: names[0] for engine, names in all_names.items()},
        models={name: count.most_common(1)[0][0] for name, count in models_by_main_name.items()},
        aliases={
            name: min(main_names)
            for name, main_names in main_names_by_name.items()
            if len(main_names) == 1 and name not in models_by_main_name
        },
    )


def _resolve_served_names(
    node: NodeContext, engine: EngineSettings, local: Sequence[PlannedEngine]
) -> tuple[str, ...]:
    """Returns the served names of an engine on any node, and adds a note if its driver fails."""
    talk = next((planned.talk for planned in local if planned.settings.name == engine.name), None)
    return served_names(
        node.drivers.get(engine.plugin), engine, talk, lambda text: node.remarks.note("gateway.names", text)
    )


def served_names(
    driver: object,
    engine: EngineSettings,
    talk: EngineTalk | None,
    warn: Callable[[str], object] = lambda _: None,
) -> tuple[str, ...]:
    """Returns an engine's names for clients; empty if they are unknown.

    They come from its config file, else the driver's ``served_names``, else its request for a token. A fault of the
    driver is passed to ``warn``.
    """
    if talk and talk.names_from_file:
        return talk.names_from_file
    generation = talk.generation if talk else None
    names: Sequence[object] = ()
    if ask_driver := getattr(driver, "served_names", None):
        try:
            names = tuple(ask_driver(engine.model, engine.args))
        except Exception as error:  # noqa: BLE001 - a plugin may raise anything
            warn(f"engine {engine.name}: its driver's served_names() failed: {describe_exception(error)}")
    if not names and generation and generation.body:
        names = [generation.body.get("model")]
    return tuple(name for name in names if name and isinstance(name, str))
