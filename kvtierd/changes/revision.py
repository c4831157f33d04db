"""A revision is all that an engine is started with. A change is the step from one revision to another. Pure."""

from __future__ import annotations

from typing import Final, NamedTuple

from pydantic import Field

from kvtierd.plan.keys import path_on_host, short_hash
from kvtierd.plan.model import FileSpec, KeyPlan, NodePlan, UnitSpec, Worker
from kvtierd.plan.record import Record
from kvtierd.settings import EngineSettings, Settings

UNREADABLE: Final = "unreadable"


class Contents(Record):
    """What the names in an engine's settings stood for when they were read.

    Attributes:
        real_paths: Where each path of its weights led.
        weights, image: Their ids; "" if it has none, or ``UNREADABLE``.
    """

    real_paths: dict[str, str] = Field(default_factory=dict)
    weights: str = ""
    image: str = ""

    @property
    def readable(self) -> bool:
        return UNREADABLE not in {self.weights, self.image}


class EngineRevision(Record):
    """Has enough to start the engine again after its settings, a link or a tag have changed.

    Attributes:
        files: The generated files that it reads; ``None`` if they are not known.
        pool: Identifies the pool to which MemCache's file among them fits.
        values: A hash of each setting of the engine and the pool, by name.
        weights: What is read to identify its weights.
        worker: Its entry in the gateway's list.
    """

    spec: UnitSpec
    files: tuple[FileSpec, ...] | None = ()
    pool: str = ""
    values: dict[str, str] = Field(default_factory=dict)
    model: str = ""
    role: str = "both"
    image: str = ""
    mounts: tuple[str, ...] = ()
    weights: KeyPlan = KeyPlan()
    worker: Worker | None = None
    contents: Contents = Contents()

    @property
    def id(self) -> str:
        """Can be compared only on one node."""
        return short_hash(self.spec.digest, self.contents.model_dump())

    @property
    def served_name(self) -> str:
        if self.spec.setup:
            return self.spec.setup.model
        # It was planned by kvtierd 0.3.0 or earlier.
        call = self.spec.talk.generation if self.spec.talk else None
        return str(call.body.get("model", "")) if call and call.body else ""

    @property
    def services(self) -> frozenset[str]:
        """Engines that have one of these in common are of one model and role."""
        names = {self.model, self.served_name}
        if self.spec.group:
            names.add(f"group {self.spec.group}")
        return frozenset(short_hash(self.role, name) for name in names if name)


class EngineChange(NamedTuple):
    """What a start would change.

    Attributes:
        revision: The id of the new revision.
        fingerprint: Is equal wherever the same keys get the same values; "" if no key explains the change.
        services: Those of both revisions.
        readable: Whether the new weights and image could be read.
    """

    revision: str
    fingerprint: str
    services: frozenset[str]
    readable: bool = True


def change_between(old: EngineRevision, new: EngineRevision) -> EngineChange | None:
    """Returns ``None`` if nothing changes."""
    if old.id == new.id:
        return None
    before = _all_values(old)
    after = _all_values(new)
    differing = {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}
    fingerprint = short_hash(differing) if differing else ""
    return EngineChange(new.id, fingerprint, old.services | new.services, new.contents.readable)


def _all_values(revision: EngineRevision) -> dict[str, str]:
    return revision.values | {"weights": revision.contents.weights, "image": revision.contents.image}


def planned_revision(spec: UnitSpec, plan: NodePlan, settings: Settings) -> EngineRevision:
    """The revision of an engine of this plan, without its contents."""
    # The plan of the last daemon may have an engine that refused settings lack.
    unknown = EngineSettings.model_construct(name=spec.name, plugin=spec.plugin or "")
    engine = next((engine for engine in settings.engine if engine.name == spec.name), unknown)
    tables = {"engine": engine.model_dump(mode="json"), "pool": settings.pool.model_dump(mode="json")}
    return EngineRevision(
        spec=spec,
        files=tuple(file for file in plan.files if file.path in spec.files),
        pool=pool_id(plan),
        values=_hashed_values("", tables),
        model=engine.model,
        role=engine.role,
        image=(engine.image or "") if engine.runner == "docker" else "",
        mounts=engine.mounts,
        weights=_weights_of(spec, engine),
        worker=plan.gateway.workers.get(spec.id) if plan.gateway else None,
    )


def pool_id(plan: NodePlan) -> str:
    return short_hash(plan.model_dump(include={"pool", "meta", "tls"}, mode="json"))


def _weights_of(spec: UnitSpec, engine: EngineSettings) -> KeyPlan:
    paths = spec.kv_keys.weights if spec.kv_keys else ()
    paths = paths or (path_on_host(engine.model, engine.mounts),)
    return KeyPlan(
        weights=tuple(path for path in paths if path.startswith("/")), stated=engine.weights_id or ""
    )


def _hashed_values(name: str, value: object) -> dict[str, str]:
    if not isinstance(value, dict):
        return {name: short_hash(value)}
    hashed: dict[str, str] = {}
    for key, item in value.items():
        hashed |= _hashed_values(f"{name}.{key}", item)
    return hashed
