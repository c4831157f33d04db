"""Says where the running engines of one model differ, as they do while a change is half finished. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from kvtierd.base.wording import listed
from kvtierd.cluster.v1.peers_pb2 import NodeSummary

MAX_OPTIONS = 8  # that one note names
MAX_VARIANTS = 4  # in one note
SHORT_ID_CHARS = 8

_Property = Callable[[NodeSummary.RunningEngine], str]


class _Replica(NamedTuple):
    """A running engine. ``place`` is its node, with its unit if that node runs several engines."""

    place: str
    engine: NodeSummary.RunningEngine


def engine_differences(summaries: Mapping[str, NodeSummary]) -> list[str]:
    """One note for each difference among the engines of these nodes."""
    replicas = []
    for node, summary in summaries.items():
        for engine in summary.engines:
            place = node if len(summary.engines) == 1 else f"{engine.unit} on {node}"
            replicas.append(_Replica(place, engine))
    notes = []
    # A new ``model`` can change the served name too. Only the unit's name then ties the engine to the others.
    for unit, namesakes in _grouped(replicas, lambda engine: engine.unit).items():
        if models := _variants(namesakes, lambda engine: engine.model):
            notes.append(f"{unit} serves different models: {models}")
    for model, of_model in _grouped(replicas, lambda engine: engine.model).items():
        notes += _model_differences(model, of_model)
    return notes


def _model_differences(model: str, replicas: Sequence[_Replica]) -> Iterator[str]:
    if weights := _different_contents(replicas, lambda e: e.weights, lambda e: e.weights_digest):
        yield f"the engines of {model} differ in weights: {weights}"
    if images := _different_contents(replicas, lambda e: e.image, lambda e: e.image_digest):
        yield f"the engines of {model} differ in image: {images}"
    # Prefill and decode engines are tuned differently on purpose.
    for role, of_role in _grouped(replicas, lambda engine: engine.role).items():
        engines = "engines" if role == "both" else f"{role} engines"
        for sides, names in _different_options(of_role).items():
            yield f"the {engines} of {model} differ in {listed(names, MAX_OPTIONS)}: {sides}"


def _different_contents(replicas: Sequence[_Replica], name_of: _Property, digest_of: _Property) -> str:
    """Goes by the digests where they are known: one path or tag can stand for two things, and two for the same."""
    known = [replica for replica in replicas if digest_of(replica.engine)]
    if len(_grouped(known, digest_of)) > 1:
        return _variants(known, lambda engine: f"{name_of(engine)}@{digest_of(engine)[:SHORT_ID_CHARS]}")
    if len(known) == len(replicas):
        return ""
    return _variants(replicas, lambda engine: name_of(engine) or "none")


def _different_options(replicas: Sequence[_Replica]) -> dict[str, list[str]]:
    """The names of the options that differ, by how they divide the engines."""
    counts = Counter(option for replica in replicas for option in replica.engine.options.items())
    differing = {name for (name, _), count in counts.items() if count < len(replicas)}
    names_by_sides: dict[str, list[str]] = {}
    for name in sorted(differing):
        names_by_sides.setdefault(_sides(replicas, name), []).append(name)
    return names_by_sides


def _sides(replicas: Sequence[_Replica], option: str) -> str:
    """Which engines agree on this option. Its values are known only as digests."""
    groups = _grouped(replicas, lambda engine: engine.options.get(option, ""))
    unset = groups.pop("", [])
    first, *others = groups.values()
    sides = [f"{'one value' if others else 'set'} ({_places(first)})"]
    sides += [f"another ({_places(group)})" for group in others]
    if unset:
        sides.append(f"not set ({_places(unset)})")
    return _joined(sides)


def _variants(replicas: Sequence[_Replica], value_of: _Property) -> str:
    """Each value with the engines that have it; "" if all have the same."""
    groups = _grouped(replicas, value_of)
    if len(groups) < 2:
        return ""
    return _joined([f"{value} ({_places(group)})" for value, group in groups.items()])


def _grouped(replicas: Iterable[_Replica], key_of: _Property) -> dict[str, list[_Replica]]:
    groups: dict[str, list[_Replica]] = {}
    for replica in replicas:
        groups.setdefault(key_of(replica.engine), []).append(replica)
    return groups


def _places(replicas: Sequence[_Replica]) -> str:
    return listed([replica.place for replica in replicas])


def _joined(variants: Sequence[str]) -> str:
    text = ", ".join(variants[:MAX_VARIANTS])
    hidden = len(variants) - MAX_VARIANTS
    return f"{text} and {hidden} more" if hidden > 0 else text
