"""Asks the host which weights and image a unit would get, and whether the old ones are still there."""

import asyncio
from collections.abc import Iterable

from kvtierd.base.secrets.files import read_secret
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import HostError, KvtierError
from kvtierd.host.containers import image_id
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.node.history.entries import UNREADABLE
from kvtierd.node.host_setup import sync_files
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.plan.docker import wrapper_options
from kvtierd.plan.engines.config_file import parse_option_file
from kvtierd.plan.model import SECRET_MARK, FileSpec, NodePlan
from kvtierd.rollout.old_start import OldStart, old_files, redirect_key_plan
from kvtierd.rollout.revision import Contents, Revision, find_hidden_options, hashed_options
from kvtierd.rollout.weight_links import find_real_path

REVISION_GONE_CODE = "engine.old-revision-gone"
READ_AGAIN_SECONDS = 5.0  # while a restart waits, or may have to


async def with_contents(revision: Revision, identities: IdentityStore) -> Revision:
    """Returns the revision with its contents read from the host: real paths, weights, image and options.

    A failed read raises nothing: weights or image are then ``UNREADABLE``, and the options ``None``.
    """
    real_paths: dict[str, str] = {}
    empty_paths: tuple[str, ...] = ()
    weights = UNREADABLE if revision.weights.weights else ""
    if revision.weights.weights:
        with suppress_and_log(f"find the weights of {revision.spec.id}", HostError):
            real_paths = await _real_paths(revision.weights.weights)
            sampled = await identities.sample(revision.weights, revision.spec.user)
            weights = sampled.weights or UNREADABLE
            empty_paths = tuple(path for path in real_paths if sampled.files.get(path) == {})
    image = await _image_id(revision, revision.image)
    text = await _read_option_text(revision)
    options = None
    hidden_names = set(revision.hidden_names)
    if text is not None:
        in_file = await asyncio.to_thread(_parse_options, text)
        options = hashed_options(in_file)
        hidden_names.update(find_hidden_options(in_file))
    contents = Contents(
        real_paths=real_paths,
        empty_paths=empty_paths,
        weights=weights,
        image=image,
        options=options,
        option_text=text or "",
    )
    return revision.model_copy(update={"contents": contents, "hidden_names": tuple(sorted(hidden_names))})


async def can_start_again(revision: Revision, plan: NodePlan, identities: IdentityStore) -> bool:
    """Returns whether all of an old revision is still there."""
    start = None
    with suppress_and_log(f"find the old revision of {revision.spec.id}", KvtierError):
        start = await _find_old_start(revision, plan, identities)
    return start is not None


async def prepare_old_start(revision: Revision, plan: NodePlan, identities: IdentityStore) -> OldStart:
    """Writes the files of an old revision if all of the revision is still there, and returns how to start it.

    Raises:
        KvtierError: something is gone, or a file cannot be written.
    """
    start = await _find_old_start(revision, plan, identities)
    await asyncio.to_thread(_write_files, start)
    return start


async def _find_old_start(revision: Revision, plan: NodePlan, identities: IdentityStore) -> OldStart:
    """Returns how to start an old revision, without writing files.

    Raises ``HostError`` if a part is gone or unrecorded, the unit's name or the cluster's mode has changed, or a moved
    path cannot be redirected.
    """
    contents = revision.contents
    planned = plan.unit(revision.spec.id)
    if planned is None:
        raise HostError(
            "only a unit that keeps its name can start with what it ran with", code=REVISION_GONE_CODE
        )
    # A MetaService from before the cluster had elections would outlive its lease, beside the next master's.
    if revision.spec.guard_file != planned.guard_file:
        raise HostError("it last ran under another mode of the cluster", code=REVISION_GONE_CODE)
    # A holder's old file names its disks. One that has left the plan may have failed, or hold something else by now.
    lost_disks = sorted(set(revision.spec.disks) - set(planned.disks))
    if lost_disks and planned.kind == "pool":
        raise HostError(f"its old disk {lost_disks[0]} is no longer planned for it", code=REVISION_GONE_CODE)
    if revision.files is None or not contents.readable:
        raise HostError("kvtierd has no complete record of what it ran with", code=REVISION_GONE_CODE)
    if await _image_id(revision, contents.image) == UNREADABLE:
        raise HostError(f"its old image {contents.image} is gone", code=REVISION_GONE_CODE)
    now = await _real_paths(contents.real_paths)
    moved = {path: real_path for path, real_path in contents.real_paths.items() if now.get(path) != real_path}
    await _check_weights(revision, moved, identities)
    if contents.options is not None and await read_options(revision) != contents.options:
        moved |= revision.copied_paths
    start = OldStart(revision, moved, old_files(revision, plan))
    if unnamed := start.unredirectable_paths():
        raise HostError(
            f"{unnamed[0]} has other contents now, and its command does not name it", code=REVISION_GONE_CODE
        )
    return start


async def read_options(revision: Revision) -> dict[str, str] | None:
    """Returns a hash of each option in the revision's ``config`` file; ``None`` if it cannot be read."""
    text = await _read_option_text(revision)
    return None if text is None else hashed_options(await asyncio.to_thread(_parse_options, text))


async def _read_option_text(revision: Revision) -> str | None:
    """Returns the text of the ``config`` file; ``None`` if it has no absolute path or cannot be read."""
    if not revision.option_file.startswith("/"):
        return None
    with suppress_and_log(f"read the options of {revision.spec.id}", HostError):
        answer = await inspect_path(revision.option_file, with_text=True, user=revision.spec.user)
        if not answer.error_number:
            return answer.text
    return None


def _parse_options(text: str) -> dict[str, object]:
    """Returns the options in a ``config`` file's text, or ``{"malformed": text}`` if it cannot be parsed."""
    try:
        return parse_option_file(text)
    except ValueError:
        return {"malformed": text}  # the engine may fail by that, and others must be spared the same text


async def _check_weights(revision: Revision, moved: dict[str, str], identities: IdentityStore) -> None:
    """Raises ``HostError`` if the revision's old weights are missing or have changed."""
    old_paths = set(revision.contents.real_paths.values())
    if not old_paths:
        return
    # With a weights_id nothing is sampled, so only this shows that they have been removed.
    all_exist = set((await _real_paths(old_paths)).values()) == old_paths
    sampled = await identities.sample(redirect_key_plan(revision.weights, moved), revision.spec.user)
    if not all_exist or sampled.weights != revision.contents.weights:
        raise HostError(
            f"its old weights in {', '.join(sorted(old_paths))} are gone", code=REVISION_GONE_CODE
        )


async def _real_paths(paths: Iterable[str]) -> dict[str, str]:
    """Returns where each path leads once links are resolved. Paths that do not exist are left out."""
    return {path: real_path for path in paths if (real_path := await find_real_path(path))}


async def _image_id(revision: Revision, image: str) -> str:
    """Returns docker's id of the image; "" without an image, and ``UNREADABLE`` if the look-up fails.

    ``revision`` only says which docker program to run, and as which user.
    """
    if not image:
        return ""
    docker = wrapper_options(revision.spec.argv).get("--docker", "docker")
    found = UNREADABLE
    with suppress_and_log(f"find the image of {revision.spec.id}", HostError):
        found = await asyncio.to_thread(image_id, image, docker, revision.spec.user)
    return found  # noqa: RET504 - the block may end early


def _write_files(start: OldStart) -> None:
    """Writes the old revision's generated files, and the copy of its ``config`` file."""
    revision = start.revision
    files = [_with_secret_of(path, file) for path, file in start.files.items()]
    if copy := revision.copied_paths.get(revision.option_file):
        # The file may hold an API key.
        files.append(
            FileSpec(path=copy, mode="0600", content=revision.contents.option_text, user=revision.spec.user)
        )
    sync_files(tuple(files))


def _with_secret_of(original: str, copy: FileSpec) -> FileSpec:
    """Returns the copy with the secret from the file ``original`` filled in, if it needs one and that is readable.

    The daemon's calls to the engine take their API key from the original, so a copy needs the same.
    """
    if copy.secret:
        with suppress_and_log(f"read the key in {original}", OSError, ValueError):
            copy = copy.model_copy(
                update={"content": copy.content.replace(SECRET_MARK, read_secret(original))}
            )
    return copy
