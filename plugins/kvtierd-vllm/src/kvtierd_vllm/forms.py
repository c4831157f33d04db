"""Describes the differences between vllm-ascend versions that an engine's profile does not reveal.

Sources: vllm-ascend's source of 0.13, 0.23, 0.26, 0.30.0rc2, 0.34.0 and 0.35.0rc1 and its KV pool guides.
"""

import dataclasses
from typing import Final

from kvtierd.plugin_api import Remarks

VERSIONS: Final = ">=0.13,<0.36,!=0.14.*,!=0.15.*,!=0.16.*"  # what FORMS covers, as a PEP 440 specifier
FIRST_WITH_CONNECTOR: Final = "0.12.0rc1"  # AscendStoreConnector, and its back end memcache
_FIRST_RELEASE_WITH_CONNECTOR: Final = (0, 12)
LOOKUP_PORT_SINCE: Final = (0, 13)  # lookup_rpc_port; mooncake_rpc_port is still read after that
NEW_STORE_SINCE: Final = (0, 17)  # no Mooncake libraries, and kv_load_failure_policy works
STRICT_KEYS_SINCE: Final = (0, 27)  # an unknown key of additional-config ends the start


@dataclasses.dataclass(frozen=True, slots=True)
class AscendForm:
    """The conventions of the versions from ``first`` up to but excluding ``before`` (major, minor).

    Attributes:
        rpc_port_key: The option for the port of the lookup channel between scheduler and workers.
        is_before_0_14: kv_load_failure_policy does nothing, and VLLM_USE_V1 exists.
        is_since_0_31: A3 wants a pool holder, decode engines need HDK 26.1 for the pool, and vLLM is about to remove
            the module that ``vllm serve`` replaces.
    """

    name: str
    first: tuple[int, int]
    before: tuple[int, int]
    rpc_port_key: str
    is_before_0_14: bool = False
    is_since_0_31: bool = False


FORMS: Final = (
    AscendForm("0.13", (0, 13), (0, 14), "mooncake_rpc_port", is_before_0_14=True),
    AscendForm("0.17 to 0.30", NEW_STORE_SINCE, (0, 31), "lookup_rpc_port"),
    AscendForm("0.35", (0, 31), (0, 36), "lookup_rpc_port", is_since_0_31=True),
)
DEFAULT_FORM: Final = FORMS[1]
NEWEST_FORM: Final = FORMS[-1]


def parse_major_minor(version: str) -> tuple[int, int] | None:
    """Returns ``(0, 13)`` for ``"0.13.0rc1"``, or ``None`` for no version. A candidate has its release's form."""
    from packaging.version import InvalidVersion, Version  # imported late for startup time

    try:
        release = Version(version).release
    except InvalidVersion:
        return None
    return release[0], release[1] if len(release) > 1 else 0


def parse_release(version: str | None) -> tuple[int, int] | None:
    """Returns major and minor; ``None`` if the version is unknown or older than the connector.

    A build from source may have a number such as 0.1.dev7, which tells nothing.
    """
    release = parse_major_minor(version or "")
    return release if release is not None and release >= _FIRST_RELEASE_WITH_CONNECTOR else None


def predates_connector(version: str | None) -> bool:
    """Returns whether the version is a release without the pool's connector.

    Returns False for an unknown version and for a build from source, whose number tells nothing.
    """
    from packaging.version import InvalidVersion, Version  # imported late for startup time

    try:
        parsed = Version(version or "")
    except InvalidVersion:
        return False
    is_release = any(parsed.release) and not parsed.is_devrelease
    return is_release and parsed < Version(FIRST_WITH_CONNECTOR)


def choose_form(version: str | None, remarks: Remarks) -> AscendForm:
    """Returns the conventions of a vllm-ascend version.

    An unknown version adds a note and gives ``DEFAULT_FORM``, or ``NEWEST_FORM`` if it is newer than all known ones.
    """
    parsed = parse_major_minor(version) if version else None
    if parsed is not None:
        for form in FORMS:
            if form.first <= parsed < form.before:
                return form
    if predates_connector(version):
        remarks.note(
            "engine.version-unknown",
            f"vllm-ascend {version} is older than the versions that this driver knows",
        )
        return DEFAULT_FORM
    assumed = NEWEST_FORM if parsed is not None and parsed >= NEWEST_FORM.before else DEFAULT_FORM
    what = f"version {version}" if version else "the version"
    form_names = ", ".join(form.name for form in FORMS)
    remarks.note(
        "engine.version-unknown",
        f"{what} of vllm-ascend is not known to this driver (it knows {form_names});"
        f" its options are written as for {assumed.name}. Check --kv-transfer-config, and say the engine's"
        ' version with version = "..." if it is one of these',
    )
    return assumed
