"""Says where the running engines of one model differ, as they do while a change is half finished. Pure."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from kvtierd.base.wording import join_names
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.plan.engines.replica_setup import HIDDEN_VALUE

MAX_OPTIONS = 8  # that one note names
MAX_VARIANTS = 4  # in one note
SHORT_ID_CHARS = 8

_Property = Callable[[NodeSummary.RunningEngine], str]


class _PlacedEngine(NamedTuple):
    """A running engine. ``place`` is its node, with its unit if that node runs several engines."""

    place: str
    engine: NodeSummary.RunningEngine


def engine_differences(summaries: Mapping[str, NodeSummary]) -> list[str]:
    """Returns one note for each difference in model, weights, image or options among these nodes' engines."""
    replicas = []
    for node, summary in summaries.items():
        for engine in summary.engines:
            place = node if len(summary.engines) == 1 else f"{engine.unit} on {node}"
            replicas.append(_PlacedEngine(place, engine))
    notes = []
    # A new ``model`` can change the served name too. Only the unit's name then ties the engine to the others.
    for unit, namesakes in _group_by(replicas, lambda engine: engine.unit).items():
        if models := _describe_variants(namesakes, lambda engine: engine.model):
            notes.append(f"{unit} serves different models: {models}")
    for model, of_model in _group_by(replicas, lambda engine: engine.model).items():
        notes += _model_differences(model, of_model)
    return notes


def _model_differences(model: str, replicas: Sequence[_PlacedEngine]) -> Iterator[str]:
    """Yields a note for each difference in weights, image or (within a role) options among a model's engines."""
    if weights := _describe_content_variants(replicas, lambda e: e.weights, lambda e: e.weights_digest):
        yield f"the engines of {model} differ in weights: {weights}"
    if images := _describe_content_variants(replicas, lambda e: e.image, lambda e: e.image_digest):
        yield f"the engines of {model} differ in image: {images}"
    # Prefill and decode engines are tuned differently on purpose.
    for role, of_role in _group_by(replicas, lambda engine: engine.role).items():
        engines = "engines" if role == "both" else f"{role} engines"
        for sides, names in _different_options(of_role).items():
            yield f"the {engines} of {model} differ in {join_names(names, MAX_OPTIONS)}: {sides}"


def _describe_content_variants(
    replicas: Sequence[_PlacedEngine], name_of: _Property, digest_of: _Property
) -> str:
    """Returns the differing weights or images with the engines that have each; "" if all agree.

    Goes by the digests where they are known: one path or tag can stand for two things, and two for the same.
    """
    known = [replica for replica in replicas if digest_of(replica.engine)]
    if len(_group_by(known, digest_of)) > 1:
        return _describe_variants(
            known, lambda engine: f"{name_of(engine)}@{digest_of(engine)[:SHORT_ID_CHARS]}"
        )
    if len(known) == len(replicas):
        return ""
    return _describe_variants(replicas, lambda engine: name_of(engine) or "none")


def _different_options(replicas: Sequence[_PlacedEngine]) -> dict[str, list[str]]:
    """Returns the names of the options that differ, by the text that says how they divide the engines."""
    names_by_sides: dict[str, list[str]] = {}
    for name in sorted({name for replica in replicas for name in replica.engine.options}):
        if sides := _describe_option_split(replicas, name):
            names_by_sides.setdefault(sides, []).append(name)
    return names_by_sides


def _describe_option_split(replicas: Sequence[_PlacedEngine], option: str) -> str:
    """Returns which engines agree on an option, as in "one value (a), another (b), not set (c)"; "" if all do.

    The values are known only as digests. If one is hidden, it only counts whether the option is set.
    """
    if any(replica.engine.options.get(option) == HIDDEN_VALUE for replica in replicas):
        groups = _group_by(replicas, lambda engine: HIDDEN_VALUE if option in engine.options else "")
    else:
        groups = _group_by(replicas, lambda engine: engine.options.get(option, ""))
    if len(groups) < 2:
        return ""
    unset = groups.pop("", [])
    first, *others = groups.values()
    sides = [f"{'one value' if others else 'set'} ({_format_places(first)})"]
    sides += [f"another ({_format_places(group)})" for group in others]
    if unset:
        sides.append(f"not set ({_format_places(unset)})")
    return _join_variants(sides)


def _describe_variants(replicas: Sequence[_PlacedEngine], value_of: _Property) -> str:
    """Returns each value with the engines that have it; "" if all have the same value."""
    groups = _group_by(replicas, value_of)
    if len(groups) < 2:
        return ""
    return _join_variants([f"{value} ({_format_places(group)})" for value, group in groups.items()])


def _group_by(replicas: Iterable[_PlacedEngine], key_of: _Property) -> dict[str, list[_PlacedEngine]]:
    groups: dict[str, list[_PlacedEngine]] = {}
    for replica in replicas:
        groups.setdefault(key_of(replica.engine), []).append(replica)
    return groups


def _format_places(replicas: Sequence[_PlacedEngine]) -> str:
    return join_names([replica.place for replica in replicas])


def _join_variants(variants: Sequence[str]) -> str:
    """Joins the first ``MAX_VARIANTS`` texts with commas, and adds "and N more" for the rest."""
    text = ", ".join(variants[:MAX_VARIANTS])
    hidden = len(variants) - MAX_VARIANTS
    return f"{text} and {hidden} more" if hidden > 0 else text
