"""Loads ``known_issues.toml``, the table of known bugs in specific versions of third-party software.

An issue applies if the component's version is in ``versions`` and the node meets every condition in ``when``. What depends
on how an engine is set up is for its plugin to judge.
"""

import re
import tomllib
from importlib import resources
from typing import Annotated, Final, Literal, Self

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.version import InvalidVersion, Version
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, model_validator

from kvtierd.errors import UsageError
from kvtierd.settings import Settings

FILE: Final = "known_issues.toml"
Component = Literal["memcache", "vllm", "sglang", "driver", "cann"]

CONDITIONS: Final = {
    "multi-host": "several hosts",
    "direct": "engines talk to the MetaService themselves (endpoint = direct)",
}
"""The conditions allowed in ``when``, with their descriptions."""


def _validate_specifier(text: str) -> str:
    """Returns the text. Raises ``ValueError`` unless it is a version specifier of PEP 440."""
    try:
        SpecifierSet(text)
    except InvalidSpecifier:
        raise ValueError(f"{text!r} is not a version specifier of PEP 440") from None
    return text


def _validate_condition(text: str) -> str:
    """Returns the text. Raises ``ValueError`` unless it is one of ``CONDITIONS``."""
    if text not in CONDITIONS:
        raise ValueError(f"{text!r} is none of {', '.join(CONDITIONS)}")
    return text


class KnownIssue(BaseModel):
    """One entry of the table of known issues.

    Attributes:
        id: Stable, begins with the component.
        versions: PEP 440, those that are known to have it; "" is every version known so far.
        fixed_in: The first version that is known to be without it; "": no fix is known.
        when: Keys of ``CONDITIONS``, all of which must be true.
        severity: As of a check: note, warn, or fail (does not work, or gives wrong results).
        handled: kvtierd works around it; it matters to those who run the component by hand.
        title: What happens.
        advice: What to do.
        source: ``owner/repo#number``, a security advisory, or where it was measured.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, defer_build=True)

    id: Annotated[str, Field(pattern=r"^[a-z0-9]+(-[a-z0-9]+)+$")]
    component: Component
    versions: Annotated[str, AfterValidator(_validate_specifier)]
    fixed_in: str = ""
    when: list[Annotated[str, AfterValidator(_validate_condition)]] = Field(default_factory=list)
    severity: Literal["note", "warn", "fail"]
    handled: bool = False
    title: Annotated[str, Field(min_length=10, max_length=160)]
    advice: Annotated[str, Field(min_length=10, max_length=400)]
    source: Annotated[
        str,
        Field(pattern=r"^([\w.-]+/[\w.-]+#\d+|GHSA(-[0-9a-z]{4}){3}|measured with \S.*|documented in \S.*)$"),
    ]

    @model_validator(mode="after")
    def _validate_fixed_in(self) -> Self:
        """Raises ``ValueError`` if ``fixed_in`` is set, but is unreadable or among the affected versions."""
        if self.fixed_in and self.affects_version(self.fixed_in) is not False:
            raise ValueError(f"fixed in {self.fixed_in!r}, which is none or among the versions that have it")
        return self

    @property
    def fix(self) -> str:
        """The text "fixed in VERSION" or "no fix known"."""
        return f"fixed in {self.fixed_in}" if self.fixed_in else "no fix known"

    def affects_version(self, version: str) -> bool | None:
        """Returns whether this version has the issue; ``None`` if the version cannot be parsed."""
        read = parse_lenient_version(version)
        return None if read is None else SpecifierSet(self.versions).contains(read, prereleases=True)


class _IssueTable(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, defer_build=True)
    issue: list[KnownIssue]


def load_known_issues() -> tuple[KnownIssue, ...]:
    """Returns the built-in known issues, in file order. Raises ``UsageError`` if the file is invalid."""
    return parse_issues((resources.files("kvtierd.doctor") / FILE).read_text("utf-8"))


def parse_issues(text: str) -> tuple[KnownIssue, ...]:
    """Returns the issues of a table in TOML.

    Raises:
        UsageError: ``usage``: it is not of the form above; an id is given twice or does not begin with its component.
    """
    try:
        issues = _IssueTable.model_validate(tomllib.loads(text)).issue
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{FILE} is not TOML: {error}") from None
    except ValidationError as error:
        first = error.errors()[0]
        place = ".".join(str(part) for part in first["loc"])
        raise UsageError(f"{FILE}: {place}: {first['msg']}") from None
    issue_ids: set[str] = set()
    for issue in issues:
        if issue.id in issue_ids:
            raise UsageError(f"{FILE}: {issue.id} is there twice")
        if not issue.id.startswith(f"{issue.component}-"):
            raise UsageError(f"{FILE}: {issue.id} does not begin with {issue.component}-")
        issue_ids.add(issue.id)
    return tuple(issues)


def parse_lenient_version(text: str) -> Version | None:
    """Parses a version as packages, driver and CANN write it; ``None`` if that fails.

    Examples: ``0.22.1rc1``, ``25.0.rc1.1``, ``8.3.RC2``. Of a text that is not PEP 440, only the leading numbers and
    one suffix such as ``rc1`` are kept.
    """
    match = re.match(r"v?(\d+(?:\.\d+)*)[.-]?((?:rc|a|b|alpha|beta|post|dev)\.?\d+)?", text.strip().lower())
    try:
        return Version(text)
    except InvalidVersion:
        pass
    try:
        return Version(f"{match[1]}{(match[2] or '').replace('.', '')}") if match else None
    except InvalidVersion:
        return None


def evaluate_conditions(settings: Settings | None) -> dict[str, bool]:
    """Evaluates the ``when`` conditions; none without settings."""
    if settings is None:
        return {}
    return {"multi-host": len(settings.cluster.nodes) > 1, "direct": settings.meta.endpoint == "direct"}
