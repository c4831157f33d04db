"""What every vLLM has in common, apart from its metrics and its log."""

import re
from typing import Any

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.cpu import VllmCpuDriver
from kvtierd_vllm.serving import quiet_access_log_argv
from vllm_contexts import context

from kvtierd.plan.engine import NO_MEDIA_DOMAIN
from kvtierd.plan.engine_profile import EngineOption, EngineProfile

OPTION = "disable-access-log-for-endpoints"
HAS = EngineProfile(version="0.35.0", options=(EngineOption(names=(f"--{OPTION}",), accepts=("word",)),))
OTHER = EngineProfile(version="0.35.0", options=(EngineOption(names=("--port",), accepts=("word",)),))


@pytest.mark.parametrize(
    ("changes", "passed"),
    [
        ({"profile": HAS}, True),
        ({"profile": HAS.model_copy(update={"recorded": True}), "version": "0.35.1"}, True),
        ({"profile": HAS.model_copy(update={"recorded": True}), "version": "0.23.0"}, False),
        ({"profile": OTHER}, False),
        ({"version": "0.23.0"}, True),
        ({"version": "0.13.0"}, False),
        ({"profile": HAS, "args": {"disable_access_log_for_endpoints": "/ping"}}, False),
        ({"profile": HAS, "args": {"disable-uvicorn-access-log": True}}, False),
    ],
)
def test_kvtierds_looks_stay_out_of_the_access_log_where_the_engine_can(
    changes: dict[str, Any], passed: bool
) -> None:
    assert quiet_access_log_argv(context(**changes)) == (
        (f"--{OPTION}", "/health,/metrics,/metrics/") if passed else ()
    )


@pytest.mark.parametrize(
    ("driver", "version", "args", "passed", "kill_seconds"),
    [
        (VllmCpuDriver(), "0.32.0", {}, ["55"], 60),
        (VllmCpuDriver(), "0.32.0", {"shutdown-timeout": 0}, ["0"], 5),
        (VllmAscendDriver(), "0.13.0", {}, [], 60),
        (VllmAscendDriver(), "0.17.0", {}, [], 60),
        (VllmAscendDriver(), "0.23.0.post1", {}, ["55"], 60),
        (VllmAscendDriver(), "0.35.0rc1", {"shutdown_timeout": "300"}, ["300"], 305),
    ],
)
def test_requests_may_finish_where_the_version_can_and_sigkill_comes_later(
    driver: Any, version: str, args: dict[str, Any], passed: list[str], kill_seconds: int
) -> None:
    launch = driver.launch(context(version=version, args=args, profile=driver.profile(version).recorded))
    assert [
        launch.argv[n + 1] for n, word in enumerate(launch.argv) if word.startswith("--shutdown")
    ] == passed
    assert (launch.stop.signal, launch.stop.timeout_seconds) == ("SIGTERM", kill_seconds)


@pytest.mark.parametrize("value", [-1, 1.5, "2m", True])
def test_a_shutdown_timeout_that_is_no_number_of_seconds_is_refused(value: object) -> None:
    launch = VllmCpuDriver().launch(context(args={"shutdown-timeout": value}))
    assert [refusal.code for refusal in launch.refusals] == ["engine.bad-argument"]


@pytest.mark.parametrize(
    ("changes", "domains"),
    [
        ({}, [NO_MEDIA_DOMAIN]),
        ({"args": {"allowed_media_domains": ["a.example", "b.example"]}}, ["a.example", "b.example"]),
        ({"args": {"allowed-media-domains": False}}, None),
        ({"file_args": {"allowed-media-domains": ["a.example"]}}, None),
    ],
)
def test_an_engine_fetches_only_from_the_domains_that_the_operator_has_named(changes, domains):
    line = " ".join(VllmAscendDriver().launch(context(**changes)).argv)
    found = re.findall(r"--(?:no-)?allowed.media.domains[ =](.*?)(?: --|$)", line)
    assert found == ([" ".join(domains)] if domains else [])


def test_the_gateway_is_told_the_seats_and_whether_answers_count_cached_tokens():
    launches = [
        VllmAscendDriver().launch(context(args=args))
        for args in ({}, {"max_num_seqs": 24, "enable-prompt-tokens-details": False})
    ]
    assert [(each.max_running_requests, each.reports_cached_tokens) for each in launches] == [
        (0, True),
        (24, False),
    ]
