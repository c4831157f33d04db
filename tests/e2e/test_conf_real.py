"""Agreement between kvtierd's checker and the real MemCache's parser.

Every case goes both ways: what the checker calls an error, the real one refuses or reads otherwise than the operator
meant; what the checker passes, the real one takes as it was meant. Where the checker is stricter on purpose, the
case or conf_lab.STRICTER says why. Run by ``make test-conf``; RECORD=1 renews what test_conf_recorded.py replays.
"""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd.memcache.conf_files import path_info
from kvtierd.mmc_conf.model import LocalConf, MetaConf
from kvtierd.mmc_conf.problems import check_conf_path
from kvtierd.mmc_conf.render import render_local, render_meta
from kvtierd.mmc_conf.sglang import (
    SglangMetaConf,
    SglangStorageConf,
    render_sglang_meta,
    render_sglang_storage,
)
from tests.e2e.conf_cases import ALL_CASES, FINE, GB, HTTP, META, STORE, Case, text
from tests.e2e.conf_generated import generate
from tests.e2e.conf_lab import (
    RECORDS,
    VERSION,
    Oracle,
    assert_as_listed,
    corrected,
    differences,
    real_outcome,
)
from tests.e2e.conf_lab import oracle as oracle  # noqa: PLC0414 - a fixture

pytestmark = [pytest.mark.conf, pytest.mark.real]

SEED = int(os.environ.get("SEED") or 1)
GENERATED = {"meta": 80, "local": 70, "sglang-meta": 25, "sglang-storage": 25}


@pytest.fixture(scope="module")
def verdicts() -> Iterator[list[tuple[Case, str]]]:
    found: list[tuple[Case, str]] = []
    yield found
    if os.environ.get("RECORD"):
        rows = ([case.kind, case.name, outcome, case.data.decode("latin-1")] for case, outcome in found)
        RECORDS.write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.mark.parametrize("case", ALL_CASES, ids=lambda case: f"{case.kind}: {case.name}")
def test_checker_and_real_parser_agree(case: Case, oracle: Oracle, verdicts: list[tuple[Case, str]]) -> None:
    verdicts.append((case, real_outcome(case, oracle)))
    assert_as_listed(*verdicts[-1])
    if fixed := corrected(case):
        assert_as_listed(fixed, real_outcome(fixed, oracle))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", GENERATED)
def test_generated_files(kind: str, oracle: Oracle, verdicts: list[tuple[Case, str]]) -> None:
    found = []
    for data in generate(kind, GENERATED[kind], SEED):
        case = Case("generated", data, kind=kind, join=True)
        outcome = real_outcome(case, oracle)
        verdicts.append((case, outcome))
        found += differences(kind, data, outcome)
        if (fixed := corrected(case)) and real_outcome(fixed, oracle) != FINE:
            found.append(f"the correction does not work: {fixed.data!r}")
    assert not found, "\n".join(found)


def test_a_linked_file_is_refused(oracle: Oracle, tmp_path: Path) -> None:
    answer = oracle.ask("meta", oracle.place(text().encode()), link=True)
    link = tmp_path / "mmc-meta.conf"
    link.symlink_to("/etc/hostname")
    assert answer["outcome"] == "refused", answer
    assert [p.code for p in check_conf_path(str(link), path_info)] == ["symlink"]


@pytest.mark.parametrize(
    "conf",
    [
        MetaConf(),
        MetaConf(log_level="debug", evict_threshold_high=99, evict_threshold_low=98, lease_ttl_ms=5000),
        MetaConf(extra={"ock.mmc.meta_service.lru_shard_count": "4", "ock.mmc.log_output_target": "both"}),
    ],
    ids=["defaults", "every typed key", "extra keys"],
)
def test_a_rendered_meta_conf_binds_the_rendered_ports(conf: MetaConf, oracle: Oracle) -> None:
    urls = {
        "meta_service_url": f"tcp://127.0.0.1:{META}",
        "config_store_url": f"tcp://127.0.0.1:{STORE}",
        "metrics_url": f"http://127.0.0.1:{HTTP}",
        "log_path": str(oracle.logs),
    }
    answer = oracle.ask("meta", render_meta(conf.model_copy(update=urls), VERSION).encode())
    assert answer["listening"] == [f"127.0.0.1:{port}" for port in (META, STORE, HTTP)], answer
    assert answer["log_path"] == str(oracle.logs)
    assert answer["log_level"] == {"debug": 0, "info": 1}[conf.log_level]


@pytest.mark.parametrize(
    "protocol", ["host_shm", "host_rdma", "device_sdma", "device_rdma", "device_urma", "device_uboe"]
)
@pytest.mark.parametrize("dram_size_bytes", [0, GB, 128 * GB])
def test_a_rendered_local_conf_is_read_as_rendered(
    protocol: str, dram_size_bytes: int, oracle: Oracle
) -> None:
    conf = LocalConf(
        meta_service_url=f"tcp://127.0.0.1:{META}",
        config_store_url=f"tcp://127.0.0.1:{STORE}",
        protocol=protocol,
        dram_size_bytes=dram_size_bytes,
        max_dram_size_bytes=128 * GB,
    )
    answer = oracle.ask("local", render_local(conf, VERSION).encode())
    # 128 GB of memory are not there, so the pool itself may fail afterwards; what was read is what counts.
    assert answer["dram"] == dram_size_bytes, answer


def test_rendered_sglang_json_is_taken(oracle: Oracle) -> None:
    meta_conf = SglangMetaConf(
        meta_service_url=f"tcp://127.0.0.1:{META}",
        config_store_url=f"tcp://127.0.0.1:{STORE}",
        metrics_url=f"http://127.0.0.1:{HTTP}",
        log_path=str(oracle.logs),
    )
    answer = oracle.ask("sglang-meta", render_sglang_meta(meta_conf, VERSION).encode())
    assert answer["listening"] == [f"127.0.0.1:{port}" for port in (META, STORE, HTTP)], answer
    storage = SglangStorageConf(
        protocol="device_sdma", dram_size="50GB", max_dram_size="50GB", prefetch_threshold=1
    )
    assert oracle.ask("sglang-storage", render_sglang_storage(storage, VERSION).encode())["outcome"] == "up"
