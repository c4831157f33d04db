"""A revision is all that a unit is started with. A change is the step from one revision to another. Pure."""

import dataclasses
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any, Final

from pydantic import Field

from kvtierd.base.frozen import computed_once
from kvtierd.node.history.entries import UNREADABLE
from kvtierd.plan.engines.identity import path_on_host, short_hash
from kvtierd.plan.model import FileSpec, KeyPlan, NodePlan, UnitSpec, Worker
from kvtierd.plan.network.closed_ports import ClosedPort
from kvtierd.plan.record import Record
from kvtierd.settings import EngineSettings, Settings
from kvtierd.settings.hidden import mask_options, mask_section

HIDDEN: Final = "hidden"  # what peers get in place of the hash of a value that may be a secret
POOL_KINDS: Final = frozenset({"pool", "meta"})
POOL_SERVICE: Final = "pool"
KINDS_WITH_REVISIONS: Final = POOL_KINDS | {"engine"}
_NAME_KEY: Final = ".engine.name"
# These differ between the engines of a model, and would keep two equal changes from being recognised.
_PER_ENGINE_SETTINGS: Final = frozenset({_NAME_KEY, ".engine.port", ".engine.devices"})
OPTION_COPY_STEM: Final = "old-config"
_FILTER_SETTINGS = {"allow_from", "client_users"}  # they are in force at once, and no part of a start
_OPTIONS_PREFIX: Final = ".config"
_HASH_CHARS: Final = 10
# The keys of weights and image in ``Values``.
CONTENT_KEYS: Final = frozenset(short_hash(key)[:_HASH_CHARS] for key in ("weights", "image"))

Values = Mapping[str, str]
"""A hash of each value by a hash of its setting's name. A setting without a value has ""."""


class Contents(Record):
    """What the names in an engine's settings stood for when they were read.

    Attributes:
        real_paths: Where each path of its weights led.
        empty_paths: Those that had no files, like a mount point without its mount.
        weights, image: Their ids; "" if it has none, or ``UNREADABLE``.
        options: A hash of each option in its ``config`` file; ``None`` if no such file was read.
        option_text: That file's text.
    """

    real_paths: dict[str, str] = Field(default_factory=dict)
    empty_paths: tuple[str, ...] = ()
    weights: str = ""
    image: str = ""
    options: dict[str, str] | None = None
    option_text: str = ""

    @property
    def readable(self) -> bool:
        """Whether neither the weights nor the image are ``UNREADABLE``."""
        return UNREADABLE not in {self.weights, self.image}


class Revision(Record):
    """All that is needed to start a unit again after its settings, a link or a tag have changed.

    Attributes:
        files: The generated files that it reads; ``None`` if they are not known.
        pool: Identifies the pool to which MemCache's file among them fits.
        values: A hash of each of its settings and of the pool's, by name.
        hidden_names: The settings and options whose values may be secrets.
        weights: What is read to identify its weights.
        option_file, option_copy: The path of its ``config`` file, and where a later start gets the file's old text.
        worker: Its entry in the gateway's list.
        filtered_ports: Those that 0.7.0 has taken off loopback. It may start only while the packet filter has them.
    """

    spec: UnitSpec
    files: tuple[FileSpec, ...] | None = ()
    pool: str = ""
    values: dict[str, str] = Field(default_factory=dict)
    hidden_names: tuple[str, ...] = ()
    model: str = ""
    role: str = "both"
    image: str = ""
    mounts: tuple[str, ...] = ()
    weights: KeyPlan = KeyPlan()
    option_file: str = ""
    option_copy: str = ""
    worker: Worker | None = None
    filtered_ports: tuple[ClosedPort, ...] = ()
    contents: Contents = Contents()

    @property
    def id(self) -> str:
        """A hash of the specification's digest and the contents, which can be compared only on one node.

        It lacks the options, which ``change_between`` compares one by one. Stored attempts carry it, so it must not change.
        """
        contents = self.contents.model_dump(exclude={"empty_paths", "options", "option_text"})
        return short_hash(self.spec.digest, contents)

    @property
    def served_name(self) -> str:
        return self.spec.served_name

    @property
    @computed_once
    def services(self) -> frozenset[str]:
        """Hashes of the role with the model, served name and group; ``POOL_SERVICE`` for the pool's units.

        Units that have a service in common are of one model and role, or make up the pool.
        """
        if self.spec.kind in POOL_KINDS:
            return frozenset({POOL_SERVICE})
        names = {self.model or self.served_name or f"plugin {self.spec.plugin}", self.served_name}
        if self.spec.group:
            names.add(f"group {self.spec.group}")
        return frozenset(short_hash(self.role, name) for name in names if name)

    @property
    def copied_paths(self) -> dict[str, str]:
        """A map from the ``config`` file's path to the copy's; empty if the file's text is not known."""
        return {self.option_file: self.option_copy} if self.contents.options is not None else {}

    @property
    def all_values(self) -> Values:
        """The settings, options, weights and image as short hashes by hashed name."""
        return _to_short_values(_named_values(self))


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """What a start would change.

    Attributes:
        revision: The id of the new revision.
        fingerprint: Is equal wherever the same settings get the same values; "" if no setting explains the change.
        services: Those of both revisions.
        values: The changed ones; none if no setting explains the change, as after an upgrade.
        target: All values of the new revision.
        readable: Whether the new weights and image could be read.
        hidden_keys: Those of ``values`` whose new values may be secrets.
        restored_keys: Those of ``values`` that get back a value with which the unit has served before.
    """

    revision: str
    fingerprint: str
    services: frozenset[str]
    values: Values
    target: Values
    readable: bool = True
    hidden_keys: frozenset[str] = dataclasses.field(default=frozenset(), compare=False)
    restored_keys: frozenset[str] = dataclasses.field(default=frozenset(), compare=False)


def change_between(old: Revision, new: Revision) -> Change | None:
    """Returns what differs, or ``None`` if nothing does that could be tried on one unit alone.

    A unit of the pool gets ``None`` also if no setting differs, or if the pool's units must all change together.
    """
    if new.spec.kind in POOL_KINDS and old.pool != new.pool:
        return None  # the first of the pool's units could not work with the others
    revision_id = new.id
    if lacks_weights(old, new):
        contents = new.contents.model_copy(update={"weights": UNREADABLE})
        new = new.model_copy(update={"contents": contents})
    differing = differing_values(old, new)
    has_other_options = any(key.startswith(_OPTIONS_PREFIX) for key in differing)
    if old.id == revision_id and not has_other_options:
        return None
    if new.spec.kind in POOL_KINDS and not differing:
        return None
    shared = {key: value for key, value in differing.items() if key not in _PER_ENGINE_SETTINGS}
    return Change(
        revision=revision_id,
        fingerprint=short_hash(differing) if differing else "",
        services=old.services | new.services,
        values=_to_short_values(shared or differing),
        target=new.all_values,
        readable=new.contents.readable,
        hidden_keys=frozenset(_to_key(name) for name in new.hidden_names if name in differing),
    )


def lacks_weights(old: Revision, new: Revision) -> bool:
    """Returns whether the new revision's weights cannot be read, or a path that the old one has found is absent or empty.

    Any other such path counts by its name: it may exist in a container, or on a model hub.
    """
    before = old.contents
    now = new.contents
    found_before = before.real_paths.keys() & new.weights.weights
    is_absent = not found_before <= now.real_paths.keys()
    # A record of 0.7.0 names no empty paths, but with an equal id they were empty then too.
    emptied = found_before.intersection(now.empty_paths).difference(before.empty_paths)
    is_emptied = bool(emptied) and now.weights != before.weights
    return now.weights == UNREADABLE or is_absent or is_emptied


def differing_values(old: Revision, new: Revision) -> dict[str, str | None]:
    """Returns the hashes of the new revision's values that differ, by name; ``None`` for one that was removed.

    A setting that only one release has is left out. So are the options, unless both ``config`` files were read.
    """
    before = _named_values(old)
    after = _named_values(new)
    changed_keys = [key for key in before | after if before.get(key) != after.get(key)]
    return {key: after.get(key) for key in changed_keys if _is_known_to_both(key, old, new)}


def is_mere_rename(old: Revision, new: Revision) -> bool:
    """Whether the revisions differ in the engine's name, and otherwise at most in its port and cards."""
    changed_keys = differing_values(old, new).keys()
    return _NAME_KEY in changed_keys and changed_keys <= _PER_ENGINE_SETTINGS


def _is_known_to_both(key: str, old: Revision, new: Revision) -> bool:
    """Returns whether both revisions say what this setting's value is, so that the values can be compared.

    A key of a table such as ``env`` is always known, and an option is known if both ``config`` files were read.
    """
    if key.startswith(_OPTIONS_PREFIX):
        return old.contents.options is not None and new.contents.options is not None
    # Each release records all settings that it has. Only the keys of tables such as ``env`` come and go.
    is_setting = key.count(".") == 2
    return not is_setting or (key in old.values and key in new.values)


def _named_values(revision: Revision) -> dict[str, str]:
    """Returns the hashes of the revision's settings and options, and its weights' and image's ids, by name."""
    contents = revision.contents
    return revision.values | (contents.options or {}) | {"weights": contents.weights, "image": contents.image}


def _to_short_values(values: Mapping[str, str | None]) -> dict[str, str]:
    """Returns the values by hashed name, both cut to ``_HASH_CHARS``. ``None`` becomes ""."""
    # ``UNREADABLE`` is short enough to stay whole.
    return {_to_key(name): (value or "")[:_HASH_CHARS] for name, value in values.items()}


def _to_key(name: str) -> str:
    """Returns a setting's key in ``Values``."""
    return short_hash(name)[:_HASH_CHARS]


def may_be_in_contents(values: Values, revision: Revision) -> bool:
    """Returns whether the revision's contents must be read to compare it with these values.

    Empty values are unknown, and may be any.
    """
    # A key's hash does not show whether the key is an option of the ``config`` file.
    if not values or revision.option_file:
        return True
    return not CONTENT_KEYS.isdisjoint(values)


def hashed_options(options: dict[str, object]) -> dict[str, str]:
    """Returns a hash of each option of a ``config`` file by dotted name, for ``Contents.options``."""
    return _hashed_values(_OPTIONS_PREFIX, options)


def find_hidden_options(options: dict[str, object]) -> tuple[str, ...]:
    """Returns the dotted names of the options in a ``config`` file whose values may be secrets."""
    return _find_masked_names(_OPTIONS_PREFIX, options, mask_options(options))


def planned_revision(spec: UnitSpec, plan: NodePlan, settings: Settings) -> Revision:
    """Returns the revision of a unit of this plan, without its contents."""
    pool_values = settings.pool.model_dump(mode="json")
    files = tuple(file for file in plan.files if file.path in spec.files)
    if spec.kind in POOL_KINDS:
        meta_values = settings.meta.model_dump(mode="json", exclude=_FILTER_SETTINGS)
        return Revision(
            spec=spec,
            files=files,
            pool=_connection_id(plan),
            values=_hashed_values("", {"pool": pool_values, "meta": meta_values}),
            hidden_names=_find_masked_names(".meta", meta_values, mask_section(meta_values)),
        )
    # The plan of the last daemon may have an engine that refused settings lack.
    unknown = EngineSettings.model_construct(name=spec.name, plugin=spec.plugin or "")
    engine = next((engine for engine in settings.engine if engine.name == spec.name), unknown)
    config = engine.args.get("config")
    option_file = path_on_host(config, engine.mounts) if isinstance(config, str) else ""
    # vLLM and SGLang go by the file's suffix.
    option_copy = PurePosixPath(
        settings.paths.state, "engines", spec.name, OPTION_COPY_STEM + PurePosixPath(option_file).suffix
    )
    engine_values = engine.model_dump(mode="json", exclude=_FILTER_SETTINGS)
    return Revision(
        spec=spec,
        files=files,
        pool=pool_id(plan),
        values=_hashed_values("", {"engine": engine_values, "pool": pool_values}),
        hidden_names=_find_masked_names(".engine", engine_values, mask_section(engine_values)),
        model=engine.model,
        role=engine.role,
        image=(engine.image or "") if engine.runner == "docker" else "",
        mounts=engine.mounts,
        weights=_weights_key_plan(spec, engine),
        option_file=option_file,
        option_copy=str(option_copy) if option_file else "",
        worker=plan.gateway.workers.get(spec.id) if plan.gateway else None,
    )


def pool_id(plan: NodePlan) -> str:
    """Returns a hash of the plan's pool, MetaService and TLS sections."""
    return short_hash(plan.model_dump(include={"pool", "meta", "tls"}, mode="json"))


def _connection_id(plan: NodePlan) -> str:
    """Returns a hash of what the pool's units must agree on to work together."""
    addresses = plan.model_dump(include={"meta", "tls", "memcache_version"}, mode="json")
    return short_hash(addresses, plan.pool.ceilings, plan.pool.protocol)


def _weights_key_plan(spec: UnitSpec, engine: EngineSettings) -> KeyPlan:
    """Returns a key plan with only the engine's ``weights_id`` and weights. Relative paths are dropped."""
    paths = spec.kv_keys.weights if spec.kv_keys else ()
    paths = paths or (path_on_host(engine.model, engine.mounts),)
    return KeyPlan(
        weights=tuple(path for path in paths if path.startswith("/")), stated=engine.weights_id or ""
    )


def _find_masked_names(prefix: str, table: dict[str, Any], masked: dict[str, Any]) -> tuple[str, ...]:
    """Returns the dotted names of the table's values that its masked copy does not have."""
    shown = _hashed_values(prefix, masked)
    return tuple(name for name, value in _hashed_values(prefix, table).items() if shown.get(name) != value)


def _hashed_values(name: str, value: object) -> dict[str, str]:
    """Flattens nested dicts into a hash of each leaf by dotted name, with ``name`` as the prefix."""
    if not isinstance(value, dict):
        return {name: short_hash(value)}
    hashed: dict[str, str] = {}
    for key, item in value.items():
        hashed |= _hashed_values(f"{name}.{key}", item)
    return hashed
