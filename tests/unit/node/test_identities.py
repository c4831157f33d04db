"""The identity of weights, found by the real reader in real files."""

import asyncio
import json
import os
import random
import shutil
import tempfile
from pathlib import Path

import pytest

from kvtierd.errors import HostError, UnitError
from kvtierd.host import weight_hashes, weight_samples
from kvtierd.node import weight_hasher
from kvtierd.node.stores import identities
from kvtierd.node.stores.identities import IdentityStore, WeightsIdentity, fill_identity
from kvtierd.plan.model import IDENTITY_MARK, HttpCall, KeyPlan, UnitSpec

TENSORS, TENSOR_BYTES = 40, 50_000
SHARD = "model-00001.safetensors"


def write_model(directory):
    """Returns the directory. The tensors end the shard."""
    offsets = {f"t{i}": {"data_offsets": [i * TENSOR_BYTES, (i + 1) * TENSOR_BYTES]} for i in range(TENSORS)}
    header = json.dumps(offsets | {"__metadata__": {"format": "pt"}}).encode()
    directory.mkdir(parents=True)
    data = random.Random(0).randbytes(TENSORS * TENSOR_BYTES)
    (directory / SHARD).write_bytes(len(header).to_bytes(8, "little") + header + data)
    (directory / "config.json").write_text('{"rope_theta": 10000}')
    return directory


def flip(file, offset):
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


def fingerprint(file):
    return weight_samples.stamp_and_fingerprint(file, {})[1]


@pytest.fixture
def model(tmp_path):
    return write_model(tmp_path / "legal" / "checkpoint-500")


@pytest.fixture
def store(tmp_path):
    return IdentityStore(tmp_path, pytest.fail)


async def read(store, *paths, user=None, **fields):
    return await store.sample(KeyPlan(weights=tuple(map(str, paths)), **fields), user)


async def whole_id(store, *paths, user=None, **fields):
    sources = (await read(store, *paths, user=user, **fields)).sources
    return sources.whole_id(await store.hasher.add_hashes(sources.files, user))


def unit(keys, *argv, **fields):
    return UnitSpec(id="kvtier-engine-e", kind="engine", name="e", argv=argv, kv_keys=keys, **fields)


@pytest.mark.slow
@pytest.mark.parametrize("within", [0, TENSOR_BYTES // 2, TENSOR_BYTES - 1])
def test_every_tensor_is_sampled_at_its_start_middle_and_end(model, within):
    seen = {fingerprint(model / SHARD)}
    for tensor in range(TENSORS):
        flip(model / SHARD, (tensor - TENSORS) * TENSOR_BYTES + within)
        seen.add(fingerprint(model / SHARD))
    assert len(seen) == TENSORS + 1


@pytest.mark.parametrize("size", [1, 4096, 4097, 8192, 8193, 1_000_003])
@pytest.mark.parametrize(
    "start", [b"", (2).to_bytes(8, "little") + b"[]", (9).to_bytes(8, "little") + b'{"a": 1} ']
)
def test_a_small_file_of_another_format_is_read_whole(tmp_path, size, start):
    file = tmp_path / "model.safetensors"
    file.write_bytes(start + b"\xff" * size)
    seen, offsets = {fingerprint(file)}, {-1, -size, *range(-size, 0, size // 13 + 1)}
    for offset in offsets:
        flip(file, offset)
        seen.add(fingerprint(file))
    assert len(seen) == len(offsets) + 1


@pytest.mark.slow
async def test_a_copy_is_equal_whatever_its_path_times_links_and_other_files(store, model, tmp_path):
    copy = tmp_path / "snapshots" / "other name"
    copy.mkdir(parents=True)
    shutil.copy(model / "config.json", copy)
    (copy / SHARD).symlink_to(shutil.copy(model / SHARD, tmp_path / "blob"))
    for name in ("README.md", "generation_config.json", "tokenizer_config.json", "nohup.out", f".{SHARD}"):
        (copy / name).write_text("other")
    found = await read(store, model)
    assert ((await read(store, copy)).weights, len(found.weights)) == (found.weights, 24)
    assert await whole_id(store, copy) == await whole_id(store, model)


@pytest.mark.slow
async def test_one_edited_row_escapes_the_samples_but_not_the_hash(store, model):
    samples, whole = (await read(store, model)).weights, await whole_id(store, model)
    flip(model / SHARD, -TENSOR_BYTES // 4)
    assert (await read(store, model)).weights == samples
    assert await whole_id(store, model) != whole


@pytest.mark.slow
async def test_every_piece_of_a_large_file_counts_in_its_place(store, tmp_path):
    piece_bytes = weight_hashes.PIECE_BYTES
    file = tmp_path / "model.bin"
    places = [0, piece_bytes - 1, piece_bytes, 2 * piece_bytes]
    seen = set()
    for place in places:
        with file.open("wb") as sparse:
            sparse.truncate(2 * piece_bytes + 1)
            os.pwrite(sparse.fileno(), b"1", place)
        seen.add(await whole_id(store, file))
    assert len(seen) == len(places)


@pytest.mark.slow
async def test_a_state_is_hashed_once_for_all_engines_and_later_daemons(store, tmp_path, monkeypatch):
    reads = []
    hash_weights = weight_hasher.hash_weights
    monkeypatch.setattr(
        weight_hasher, "hash_weights", lambda *given: reads.append(given) or hash_weights(*given)
    )
    first, second = await asyncio.gather(
        whole_id(store, os.__file__), whole_id(store, os.__file__)
    )  # an old file
    store.save()
    assert await whole_id(IdentityStore(tmp_path, pytest.fail), os.__file__) == first == second
    assert len(reads) == 1


@pytest.mark.slow
async def test_a_file_that_has_changed_since_its_stamp_gets_no_hash(store, model):
    await asyncio.sleep(weight_samples.SETTLED_SECONDS)  # real time: only a settled file has a stamp
    files = (await read(store, model)).sources.files
    flip(model / SHARD, -TENSOR_BYTES // 4)
    with pytest.raises(HostError, match=f"{SHARD} has changed"):
        await store.hasher.add_hashes(files, None)


async def test_a_reading_that_stalls_is_given_up(store, model, monkeypatch):
    monkeypatch.setattr(weight_hasher, "STALL_SECONDS", 0.001)
    with pytest.raises(HostError, match="nothing could be read"):
        await whole_id(store, model)


@pytest.mark.slow
async def test_whatever_the_engine_loads_counts(store, model, tmp_path):
    seen = [await read(store, model), await read(store, model, write_model(tmp_path / "adapter"))]
    (model / "optional").mkdir()
    (model / "vision/tower").mkdir(parents=True)
    (model / "vision/loop").symlink_to(model)
    contents = {
        "config.json": '{"vision_config": {"auto_map": {"AutoModel": "org/m--modeling.Model"}}}',
        "modeling.py": "from . import (\n    rotary,\n)",
        "rotary.py": "from .layers import Norm",
        "model.safetensors.index.json": '{"weight_map": {"t": "shard.unknown", "u": "not-downloaded.bin"}}',
    }
    others = ("layers.py", "shard.unknown", "quant_model_description.json", "x.bin", "optional/r.safetensors")
    deeper = ("vision/x.bin", "vision/x.gguf", "vision/config.json", "vision/tower/x.safetensors")
    for name in (*contents, *others, *deeper):
        (model / name).write_text(contents.get(name, "changed"))
        seen.append(await read(store, model))
    assert len({found.weights for found in seen} - {""}) == len(seen)


def write_large(file):
    with file.open("wb") as large:
        large.truncate(weight_samples.LARGE_BYTES)


@pytest.mark.parametrize(
    "name",
    ["nohup.out", "download", "training_args.bin", "optimizer.pt", "test.py", f"checkpoint-500/{SHARD}"],
)
def test_what_no_engine_loads_does_not_count(model, name):
    before = weight_samples.model_files(model)
    (model / name).parent.mkdir(exist_ok=True)
    write_large(model / name)
    assert weight_samples.model_files(model) == before


def test_large_files_count_where_the_format_is_unknown(tmp_path):
    for name in ("weights.unknown", "nohup.out"):
        write_large(tmp_path / name)
    assert list(weight_samples.model_files(tmp_path)) == ["weights.unknown"]


@pytest.mark.slow
async def test_all_parts_of_a_split_gguf_count(store, tmp_path):
    first, second = (tmp_path / f"m-0000{number}-of-00002.gguf" for number in (1, 2))
    first.write_text("1")
    second.write_text("2")
    before = await read(store, first)
    (tmp_path / "other-00002-of-00002.gguf").write_text("3")
    assert await read(store, first) == before
    second.write_text("tuned")
    assert (await read(store, first)).weights not in {"", before.weights}


@pytest.mark.parametrize(("rope", "counts"), [("yarn", False), ("longrope", True), (None, True)])
async def test_the_longest_length_counts_unless_the_model_has_no_long_rope(store, model, rope, counts):
    (model / "config.json").unlink()
    if rope:
        (model / "config.json").write_text(json.dumps({"rope_scaling": {"type": rope}}))
    short, long = [await read(store, model, stated="v1", long_rope_options={"len": n}) for n in ("4", "8")]
    assert (short.options != long.options) is counts


@pytest.mark.slow
async def test_of_a_file_of_options_only_those_count_that_change_kv(store, model, tmp_path):
    async def identity(name, text):
        if text is not None:
            (tmp_path / name).write_text(text)
        found = await read(
            store, model, option_file=str(tmp_path / name), file_options=("dtype", "lora-modules")
        )
        return found.weights, found.options

    without = await read(store, model)
    seen = [await identity("a.yaml", "api-key: one")]
    assert seen[0] == await identity("b.yaml", "api-key: two") == (without.weights, without.options)
    seen.append(await identity("a.yaml", "dtype: float16"))
    seen.append(await identity("only-in-the-image.yaml", None))
    adapter = write_model(tmp_path / "adapter")
    seen.append(await identity("a.yaml", f"lora-modules: [a={adapter}]"))
    flip(adapter / SHARD, -1)
    seen.append(await identity("a.yaml", None))
    assert len(set(seen)) == len(seen)


def test_a_file_is_read_again_exactly_when_it_may_have_changed(model, monkeypatch):
    file = model / SHARD
    assert weight_samples.stamp_and_fingerprint(file, {})[0] == ""  # too young to be remembered
    monkeypatch.setattr(weight_samples, "SETTLED_SECONDS", 0.0)
    known = {weight_samples.stamp_and_fingerprint(file, {})[0]: "remembered"}
    assert weight_samples.stamp_and_fingerprint(file, known)[1] == "remembered"
    before = file.stat()
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        flip(file, -1)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))  # as rsync --inplace --times leaves it
    assert weight_samples.stamp_and_fingerprint(file, known)[1] == fingerprint(file)


@pytest.mark.slow
async def test_fingerprints_outlast_the_daemon(store, tmp_path):
    keys = KeyPlan(weights=(os.__file__,))  # an old file
    first = await store.sample(keys, None)
    store.save()
    assert await IdentityStore(tmp_path, pytest.fail).sample(keys, None) == first
    stored = json.loads((tmp_path / "identities.json").read_text())
    stored["files"] = dict.fromkeys(stored["files"], "taken from the stored file")
    (tmp_path / "identities.json").write_text(json.dumps(stored))
    assert await IdentityStore(tmp_path, pytest.fail).sample(keys, None) != first


@pytest.mark.slow
async def test_what_has_no_files_is_unnamed_unless_its_id_is_stated(store, model):
    for name in ("Qwen/Qwen3", "/only/in/image"):
        assert (await read(store, model, name)).sources.unnamed == (name,)
    assert (await read(store, model, option_file="/absent.yaml")).sources.unnamed == ("/absent.yaml",)
    stated = await read(store, model, stated="v1")
    assert await read(store, "Qwen/Qwen3", stated="v1") == stated != await read(store, model, stated="v2")
    assert (stated.sources.unnamed, stated.sources.files) == ((), {})


@pytest.mark.slow
async def test_a_model_on_the_hub_is_named_by_the_commit_of_its_revision(store, tmp_path):
    branches = tmp_path / "hub/models--Qwen--Qwen3/refs"
    branches.mkdir(parents=True)

    async def find(revision=""):
        sources = (
            await read(store, "Qwen/Qwen3", hub_cache=str(tmp_path / "hub"), revision=revision)
        ).sources
        return None if sources.unnamed else sources.whole_id({})

    assert await find() is None
    (branches / "main").write_text("a" * 40)
    first = await find()
    (branches / "main").write_text("b" * 40)
    assert await find("v2") is None
    (branches / "v2").write_text("a" * 40)
    assert await find("v2") == first
    assert len({None, first, await find(), await find("c" * 40)}) == 4


@pytest.mark.parametrize("fault", ["link", "pipe", "slow", "user"])
async def test_weights_that_cannot_be_read_have_no_id(store, model, monkeypatch, fault):
    said = {"link": "lost.safetensors", "pipe": "Illegal seek", "slow": "took more than", "user": "no user"}
    if fault == "link":
        (model / "lost.safetensors").symlink_to("nowhere")
    elif fault == "pipe":
        os.mkfifo(model / "pipe.safetensors")
    elif fault == "slow":
        monkeypatch.setattr(identities, "READ_SECONDS", 0.001)
    elif os.geteuid():
        pytest.skip("only root starts engines as other users")
    keys = KeyPlan(weights=(str(model),))
    found = await store.sample(keys, "no-such-user" if fault == "user" else None)
    assert (found.weights, said[fault] in found.problem) == ("", True), found


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root starts engines as other users")
async def test_the_files_are_read_with_the_rights_of_the_engine(store):
    with tempfile.TemporaryDirectory() as public:
        Path(public).chmod(0o755)
        model = write_model(Path(public) / "m")
        assert await read(store, model, user="nobody") == await read(store, model)
        files = (await read(store, model)).sources.files
        (model / SHARD).chmod(0o600)
        with pytest.raises(HostError, match="Permission denied"):
            await store.hasher.add_hashes(files, "nobody")
        assert "Permission denied" in (await read(store, model, user="nobody")).problem


def test_a_start_fills_in_the_identity_and_links_the_model(store, model, tmp_path):
    link = tmp_path / "engines/e/link-to/m" / IDENTITY_MARK
    keys = KeyPlan(weights=(str(model),), link=(str(link), str(model)))
    spec = unit(keys, "serve", str(link), env={"TAG": f"x{IDENTITY_MARK}"})
    call = HttpCall(path="/l3", body={"config": json.dumps({"tag": IDENTITY_MARK})})
    with pytest.raises(UnitError, match="keys"):
        store.fill_call(spec, call)
    for identity in ("first", "second"):
        store.record(spec, WeightsIdentity(in_keys=identity))
        started = fill_identity(spec, keys, identity)
        (made,) = link.parent.iterdir()
        assert (made.name, made.readlink()) == (identity, model)
        assert (started.argv[1], started.env) == (str(made), {"TAG": f"x{identity}"})
        assert started.digest == spec.digest
        after_restart = IdentityStore(tmp_path, pytest.fail)
        assert json.loads(after_restart.fill_call(spec, call).body["config"]) == {"tag": identity}
