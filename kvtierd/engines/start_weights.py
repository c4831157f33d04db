"""Reads an engine's weights before its start, as far as that start must wait for them."""

import asyncio
import dataclasses
import json
from collections.abc import Callable

from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import HostError
from kvtierd.host.containers import image_id
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.host.software.interpreters import probe_interpreter
from kvtierd.host.view import HostView
from kvtierd.host.weight_readers import WeightFiles
from kvtierd.host.weight_samples import SETTLED_SECONDS
from kvtierd.node.stores.identities import Delivery, IdentityStore, SampledWeights, describe_unreadable
from kvtierd.plan.docker import container_of, image_of
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.engines.pool_options import argv_without_pool
from kvtierd.plan.model import IDENTITY_MARK, KeyPlan, UnitSpec

BRIEF_BYTES = (
    256 * 1024**2
)  # every start waits for so much, which takes less time than the samples of a large model


@dataclasses.dataclass(slots=True)
class ReadWeights:
    """What is known of the weights that an engine would load now.

    Attributes:
        engine: The engine's whole version, or else its image's id; "" if neither is known.
        image: The id of the engine's image, if that is part of the identity.
        whole_id: The id of all their bytes; "" if they are not hashed, or cannot be.
        hashed: The files that are in ``whole_id``.
        problem: Why they cannot be hashed or named.
    """

    sampled: SampledWeights
    engine: str = ""
    image: str = ""
    whole_id: str = ""
    hashed: WeightFiles = dataclasses.field(default_factory=dict)
    problem: str = ""


def choose_delivery(spec: UnitSpec, driver: EngineDriver | None, *, spans_hosts: bool) -> Delivery:
    """Returns how the engine can get its identity at the latest."""
    if spec.pool_guard is not None:
        return "guard"
    if spec.awaits_pool or not _has_mark(spec.argv, spec):
        return "none"
    attach_calls = spec.talk.l3_attach if spec.talk else ()
    attach_brings_keys = any(IDENTITY_MARK in json.dumps(call.body) for call in attach_calls)
    if attach_brings_keys and not spans_hosts and not _has_mark(argv_without_pool(spec.argv, driver), spec):
        return "attach"
    return "start"


async def sample_and_name(identities: IdentityStore, spec: UnitSpec, keys: KeyPlan) -> ReadWeights:
    """Samples the weights, and lets the image stand for what only it has. Hashes nothing."""
    sampled = await identities.sample(keys, spec.user)
    read = ReadWeights(sampled, problem=sampled.problem)
    in_image = [path for path in sampled.sources.unnamed if await _is_only_in_image(path, keys)]
    if in_image:
        read.image = await _find_image_id(spec)
    unnamed = [path for path in sampled.sources.unnamed if not (read.image and path in in_image)]
    if unnamed:
        read.problem = _describe_unnamed(unnamed[0])
    elif in_image:
        sampled.sources = dataclasses.replace(sampled.sources, parts=(*sampled.sources.parts, read.image))
    return read


async def hash_if_due(
    identities: IdentityStore,
    read: ReadWeights,
    user: str | None,
    *,
    may_wait: bool,
    report: Callable[[str], None],
) -> None:
    """Sets ``whole_id`` and ``hashed``, or ``problem``. Without ``may_wait``, only if that is brief.

    ``report`` gets the progress, as in "35% of 700 GiB".
    """
    hasher = identities.hasher
    sources = read.sampled.sources
    if read.problem or not (may_wait or _is_brief(identities, read)):
        return
    try:
        read.hashed = await hasher.add_hashes(
            sources.files, user, lambda: report(hasher.describe_progress(sources.files))
        )
    except HostError as error:
        read.problem = describe_unreadable(error.message)
    else:
        read.whole_id = sources.whole_id(read.hashed)


async def read_for_start(
    identities: IdentityStore,
    spec: UnitSpec,
    keys: KeyPlan,
    *,
    must_hash: bool,
    report: Callable[[str], None],
) -> ReadWeights:
    """Samples the weights, and hashes them too unless that takes long and can be done after the start."""
    read = await sample_and_name(identities, spec, keys)
    # A later hash counts only if the stamps show that the files are unchanged, and a young file has none.
    if not must_hash and not _is_brief(identities, read) and _has_young_files(identities, read):
        await asyncio.sleep(SETTLED_SECONDS)
        read = await sample_and_name(identities, spec, keys)
    may_wait = must_hash or _has_young_files(identities, read)
    await hash_if_due(identities, read, spec.user, may_wait=may_wait, report=report)
    await _name_engine(read, spec, keys)
    return read


async def _name_engine(read: ReadWeights, spec: UnitSpec, keys: KeyPlan) -> None:
    """Sets ``engine`` to what would start now. Packages may have been upgraded, or a tag moved, since the plan."""
    read.engine = keys.engine_version
    if keys.version_package is not None:
        python, package = keys.version_package
        install = await probe_interpreter(HostView(), python, packages=[package], user=spec.user)
        read.engine = install.packages.get(package, keys.engine_version)
    image = read.image or await _find_image_id(spec)
    is_other_image = keys.version_image not in {"", image}
    if image and (is_other_image or not keys.engine_version):
        read.engine = read.image = image


def _is_brief(identities: IdentityStore, read: ReadWeights) -> bool:
    unhashed = identities.hasher.list_unhashed(read.sampled.sources.files)
    return sum(file.size_bytes for file in unhashed) <= BRIEF_BYTES


def _has_young_files(identities: IdentityStore, read: ReadWeights) -> bool:
    return not all(file.stamp for file in identities.hasher.list_unhashed(read.sampled.sources.files))


def _has_mark(argv: tuple[str, ...], spec: UnitSpec) -> bool:
    return any(IDENTITY_MARK in word for word in (*argv, *spec.env.values()))


async def _is_only_in_image(path: str, keys: KeyPlan) -> bool:
    """Returns whether the host certainly lacks this path, so that a container gets it from its image."""
    if path in keys.image_paths:
        with suppress_and_log(f"look for {path}", HostError):
            return (await inspect_path(path)).is_missing
    return False


async def _find_image_id(spec: UnitSpec) -> str:
    """Returns the digest by which docker knows the unit's image; "" without an image or an answer."""
    if container := container_of(spec.argv):
        _, docker = container
        with suppress_and_log(f"find the image of {spec.id}", HostError):
            return await asyncio.to_thread(image_id, image_of(spec.argv), docker, spec.user)
    return ""


def _describe_unnamed(path: str) -> str:
    if path.startswith("/"):
        return f"shares no blocks, since kvtierd cannot read {path[:200]!a}; move it, or set weights_id"
    return f"shares no blocks, since the commit of {path[:200]!a} is not known; write its directory, or set weights_id"
