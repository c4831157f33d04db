"""Validates one value against the key table, reporting what MemCache refuses or misreads.

The rules are those of the real parser (measured on 1.3.0): booleans are true, false, 1 or 0 in any case; an
integer has an optional sign and nothing else; most choices are case-insensitive; a text value runs to the end of the
line, comment and all.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field

from kvtierd.mmc_conf.keyspec import V1_0, FileKind, KeySpec, ValueType
from kvtierd.mmc_conf.parse import ConfEntry, describe_odd_character, escape_for_message
from kvtierd.mmc_conf.problems import ConfProblem, PathLookup, Severity
from kvtierd.mmc_conf.sizes import MAX_SIZE_BYTES, parse_mmc_size
from kvtierd.mmc_conf.urls import MmcUrl, UrlError, parse_url
from kvtierd.mmc_conf.versions import MmcVersion

# "5 # note", "5 ;note" and "5#note" have a comment. Texts and paths need more evidence: "/a#b" and "a ;b" have none.
_INLINE_COMMENT = re.compile(r"\s(#|//|;)|#")
_INLINE_IN_TEXT = re.compile(r"\s(#|//|;)(\s|$)|\s[#\uff03]")
_INT = re.compile(r"[+-]?\d{1,40}", re.ASCII)
_BOOLS = {"true": True, "1": True, "false": False, "0": False}
QUOTES = "'\"`\u2018\u2019\u201c\u201d\u201e\uff02\uff07"
LOG_PATH = "ock.mmc.log_path"
BARE_METRICS_VERSION = V1_0
"""The only release that wants metrics_url without ``http://``; 1.0.1 and later want it with."""


def check_value(
    spec: KeySpec,
    entry: ConfEntry,
    kind: FileKind,
    version: MmcVersion,
    path_info: PathLookup | None = None,
) -> list[ConfProblem]:
    """Returns the problems of one value, at most a few. A secret's value is never in a message."""
    check = _ValueCheck(spec, entry, version, kind, path_info)
    check.run()
    return check.problems


def parse_bool(text: str) -> bool | None:
    """Returns the boolean for true, false, 1 or 0 in any case; ``None`` for other texts, which MemCache refuses."""
    return _BOOLS.get(text.lower())


def without_comment(spec: KeySpec, value: str) -> str:
    """Returns the value without a trailing ``#``, ``//`` or ``;`` comment.

    ``//`` and ``;`` count only after a blank. In a text or path so does ``#``, and the other two must stand alone.
    """
    pattern = _INLINE_IN_TEXT if spec.type in {ValueType.TEXT, ValueType.PATH} else _INLINE_COMMENT
    match = pattern.search(value)
    return value[: match.start()].rstrip() if match else value


def url_schemes(spec: KeySpec, kind: FileKind, version: MmcVersion) -> tuple[str, ...]:
    """Returns the schemes that an address's conf key takes, the preferred one first; "" is a bare ``host:port``."""
    # The first scheme is the one that hints and corrected lines propose.
    if spec.type is ValueType.METRICS_URL:
        return ("",) if version <= BARE_METRICS_VERSION else ("http", "https")
    if kind == "local" and spec.name == "ock.mmc.meta_service_url" and version >= MmcVersion(1, 3, 0):
        return ("tcp", "etcd")
    return ("tcp",)


def parse_url_value(spec: KeySpec, value: str, kind: FileKind, version: MmcVersion) -> MmcUrl:
    """Parses an address with the schemes and lowest port that its conf key allows.

    Raises:
        UrlError: it is not in the form that this release documents.
    """
    return parse_url(value, url_schemes(spec, kind, version), min_port=spec.min_port)


@dataclass
class _ValueCheck:
    spec: KeySpec
    entry: ConfEntry
    version: MmcVersion
    kind: FileKind
    path_info: PathLookup | None
    problems: list[ConfProblem] = field(default_factory=list)

    @property
    def value(self) -> str:
        return self.entry.value

    def add_problem(self, code: str, message: str, hint: str, severity: Severity = "error") -> None:
        self.problems.append(
            ConfProblem(self.entry.line, self.entry.shown, code, message, hint, severity, self.entry.column)
        )

    @property
    def display_value(self) -> str:
        """The value, quoted and escaped for a message; the words "the value" for a secret."""
        return "the value" if self.spec.secret else repr(escape_for_message(self.value))

    def run(self) -> None:
        """Applies the general checks and then the one for the value's type, and adds what they find to ``problems``.

        The first general error ends the checks. A secret that is set always adds a warning.
        """
        if self.spec.secret and self.value:
            self.add_problem(
                "secret-inline",
                "the secret itself is in this file, readable for everyone who may read the file",
                "give the file mode 0600 and its own owner, and keep it out of backups and tickets",
                "warning",
            )
        if not self.value:
            self._check_empty()
            return
        # Each of these reports what it finds, and returns True if the value is not to be checked further.
        if self._report_inline_comment() or self._report_quotes() or self._report_odd_character():
            return
        if self.spec.max_bytes is not None and len(self.value.encode()) > self.spec.max_bytes:
            self.add_problem(
                "value-too-long",
                f"the value has {len(self.value.encode())} bytes; MemCache refuses more than {self.spec.max_bytes}",
                "use a shorter value",
            )
            return
        checks: dict[ValueType, Callable[[], None]] = {
            ValueType.BOOL: self._check_bool,
            ValueType.INT: self._check_int,
            ValueType.ENUM: self._check_choice,
            ValueType.SIZE: self._check_size,
            ValueType.URL: self._check_url,
            ValueType.METRICS_URL: self._check_url,
            ValueType.ENDPOINT: self._check_endpoint,
            ValueType.PATH: self._check_path,
            ValueType.TEXT: self._check_text,
        }
        checks[self.spec.type]()

    # -- what is wrong whatever the type

    def _check_empty(self) -> None:
        """Adds an error for an empty value, unless it is a text, a ZeroMQ endpoint or a path other than the log's."""
        if self.spec.name == LOG_PATH:
            self.add_problem(
                "empty-value",
                "the log path is empty; MemCache then logs beside the Python binary",
                "write an absolute path, or remove the line for /var/log/memcache_hybrid",
            )
        elif self.spec.type not in {ValueType.PATH, ValueType.TEXT, ValueType.ENDPOINT}:
            default = self.spec.default_in(self.version)
            keep = f", or remove the line for the default {default}" if default else ""
            self.add_problem(
                "empty-value",
                f"the value is empty; MemCache refuses that for {with_indefinite_article(self.spec.type.value)}",
                f"write {self._describe_expected_value()}{keep}",
            )

    def _report_inline_comment(self) -> bool:
        """Adds an error if a comment follows the value, and returns whether it did."""
        if without_comment(self.spec, self.value) == self.value:
            return False
        self.add_problem(
            "inline-comment",
            "MemCache has no comments behind a value; it takes the comment as part of the value",
            "put the comment on a line of its own, beginning with #",
        )
        return True

    def _report_quotes(self) -> bool:
        """Adds an error if the value stands in quotes, and returns whether it did."""
        if len(self.value) < 2 or self.value[0] not in QUOTES or self.value[-1] not in QUOTES:
            return False
        self.add_problem(
            "quoted-value", "MemCache takes the quotes as part of the value", "write it without quotes"
        )
        return True

    def _report_odd_character(self) -> bool:
        """Adds a problem for a character outside printable ASCII, and returns whether that problem is an error.

        A printable character is allowed in a text, and only a warning in a path.
        """
        if self.spec.type is ValueType.TEXT and self.value.isprintable():
            return False
        odd = describe_odd_character(self.value)
        if odd is None:
            return False
        severity: Severity = (
            "warning" if self.spec.type is ValueType.PATH and self.value.isprintable() else "error"
        )
        self.add_problem(
            "odd-character",
            f"the value contains {odd}, which MemCache takes as part of it",
            "type the value again in plain ASCII",
            severity,
        )
        return severity == "error"

    # -- by type

    def _check_bool(self) -> None:
        """Adds an error unless the value is true, false, 1 or 0."""
        if parse_bool(self.value) is None:
            self.add_problem(
                "bad-bool",
                f"{self.display_value} is not a boolean; MemCache refuses the file",
                "write true or false",
            )

    def _check_int(self) -> None:
        """Adds an error if the value is no whole number, is out of range, or is a zero not written as ``0``."""
        low = self.spec.low
        high = self.spec.high
        if not _INT.fullmatch(self.value):
            self.add_problem(
                "bad-int",
                f"{self.display_value} is not a whole number; MemCache refuses the file",
                f"write {self._describe_expected_value()}",
            )
            return
        number = int(self.value)
        if number == 0 and self.value != "0" and (low is None or low <= 0):
            self.add_problem(
                "bad-int", f"MemCache refuses {self.display_value}; it takes zero only as 0", "write 0"
            )
        if (low is not None and number < low) or (high is not None and number > high):
            self.add_problem(
                "out-of-range",
                f"{number} is out of range; MemCache takes {low} to {high}",
                f"write {self._describe_expected_value()}"
                + (" (99 is the maximum)" if self.spec.name == "ock.mmc.evict_threshold_high" else ""),
            )

    def _check_choice(self) -> None:
        """Adds an error if the value is no choice in this release, or has capitals where case matters."""
        choices = self.spec.choices_in(self.version)
        is_list = self.spec.takes_list_in(self.version)
        if set(self.value.lower().split(":") if is_list else [self.value.lower()]) <= set(choices):
            if self.spec.case_sensitive and self.value != self.value.lower():
                message = (
                    f"{self.display_value} has capitals;"
                    " MemCache takes this value in lower case only and does not start"
                )
                self.add_problem("bad-choice", message, f"write {self.value.lower()}")
            return
        later = next((v for v, names in self.spec.choices if self.value.lower() in names), None)
        if ":" in self.value:
            later = self.spec.list_since
        since = f" (since {later})" if later is not None and later > self.version else ""
        self.add_problem(
            "bad-choice",
            f"{self.display_value} is not a choice of MemCache {self.version}{since}",
            f"write one of {', '.join(choices)}",
        )

    def _check_size(self) -> None:
        """Adds an error if the value is no size, or is more than 1TB."""
        try:
            size_bytes = parse_mmc_size(self.value)
        except ValueError as error:
            code = "bad-size-unit" if re.search(r"(?i)[kmgt]ib$", self.value) else "bad-size"
            self.add_problem(code, str(error), f"write {self._describe_expected_value()}")
            return
        if size_bytes > MAX_SIZE_BYTES:
            self.add_problem(
                "size-too-big",
                f"{self.display_value} is more than 1TB, the documented limit; most releases refuse it",
                "write at most 1TB; the size is per rank, not per host",
            )

    def _check_url(self) -> None:
        """Adds an error for an invalid address, or a warning for etcd or an unusual form that still works."""
        try:
            url = parse_url_value(self.spec, self.value, self.kind, self.version)
        except UrlError as error:
            # A bare metrics_url gets a warning in place of this error.
            if error.code == "url-scheme" and self._report_bare_metrics_url():
                return
            # The HTTP service ignores what follows the port; the client library refuses it in the other addresses.
            harmless = error.code == "url-trailing" and self.spec.type is ValueType.METRICS_URL
            self.add_problem(error.code, f"{error}", error.hint, "warning" if harmless else "error")
            return
        if url.scheme == "etcd":
            self.add_problem(
                "etcd-discovery",
                "the MetaService is looked up in etcd; kvtierd does not check that and does not use it",
                "write tcp://HOST:PORT of the MetaService, or of the endpoint of this node",
                "warning",
            )
        self._check_canonical(url)

    def _check_canonical(self, url: MmcUrl) -> None:
        """Adds a warning unless the value is the URL's canonical form, since releases read other forms differently."""
        if self.value != str(url):
            self.add_problem(
                "url-form", f"{self.display_value} is an unusual form of {url}", f"write {url}", "warning"
            )

    def _report_bare_metrics_url(self) -> bool:
        """Adds a warning if the value is a metrics_url without ``http://``, and returns whether it did.

        That is the old form, which 1.3.0 still takes.
        """
        if self.spec.type is not ValueType.METRICS_URL or "://" in self.value:
            return False
        try:
            url = parse_url(self.value, ("",), min_port=self.spec.min_port)
        except UrlError:
            return False
        self.add_problem(
            "url-old-form",
            f"{self.display_value} is the form of MemCache 1.0.0; later releases document http://HOST:PORT",
            f"write http://{url}",
            "warning",
        )
        return True

    def _check_endpoint(self) -> None:
        """Adds an error if the value is no ZeroMQ endpoint, or a warning if it listens on all interfaces."""
        if not re.fullmatch(r"(tcp|ipc|inproc)://\S+", self.value):
            self.add_problem(
                "bad-endpoint", f"{self.display_value} is not a ZeroMQ endpoint", "write tcp://127.0.0.1:PORT"
            )
        elif self.value.startswith(("tcp://*", "tcp://0.0.0.0", "tcp://[::]")):
            self.add_problem(
                "exposed",
                f"{self.display_value} publishes the keys of the pool to everyone who can reach the host,"
                " without authentication",
                "write tcp://127.0.0.1:PORT",
                "warning",
            )

    def _check_path(self) -> None:
        """Adds an error for PEM text or a relative log path, and a warning for any other relative path.

        An absolute log path gets the problems of ``_check_log_path``.
        """
        if "-----BEGIN" in self.value:
            self.add_problem(
                "secret-inline", "the value is a certificate or key, not a path", "write the path of a file"
            )
        elif not self.value.startswith("/"):
            where = "beside the Python binary" if self.spec.name == LOG_PATH else "from the working directory"
            self.add_problem(
                "relative-path",
                f"{self.display_value} is not an absolute path; MemCache looks {where}",
                "write an absolute path; ~ and $VARIABLES are not expanded",
                "error" if self.spec.name == LOG_PATH else "warning",  # the TLS rule judges those in use
            )
        elif self.spec.name == LOG_PATH:
            self._check_log_path()

    def _check_log_path(self) -> None:
        """Adds an error if the path ends in ``/logs`` or is a symbolic link, and a warning if it contains ``..``."""
        path = self.value.rstrip("/")
        if path.endswith("/logs"):
            self.add_problem(
                "log-path-logs",
                f"MemCache appends /logs itself and would write to {escape_for_message(path)}/logs",
                f"write {escape_for_message(path.removesuffix('/logs') or '/')}",
            )
        if "/../" in f"{path}/":
            self.add_problem(
                "path-form", f"{self.display_value} contains '..'", "write the resolved path", "warning"
            )
        self._check_symlink()

    def _check_symlink(self) -> None:
        """Adds an error if the path is a symbolic link. Does nothing without ``path_info``."""
        if self.path_info is None:
            return
        info = self.path_info(self.value)
        if info.symlink_target is not None:
            self.add_problem(
                "symlink",
                f"{self.display_value} is a symbolic link to {escape_for_message(info.symlink_target)}; MemCache refuses it",
                "write the path that the link leads to, or copy the file",
            )

    def _check_text(self) -> None:
        """Adds an error if the conf key has a ``form`` that the text does not match."""
        if self.spec.form and not re.fullmatch(self.spec.form[0], self.value, re.ASCII):
            self.add_problem(
                "bad-text",
                f"with {self.display_value} MemCache fails to join the pool",
                f"write {self.spec.form[1]}",
            )

    def _describe_expected_value(self) -> str:
        spec = self.spec
        match spec.type:
            case ValueType.INT if spec.low is not None and spec.high is not None:
                return f"a whole number from {spec.low} to {spec.high}"
            case ValueType.INT:
                return "a whole number"
            case ValueType.BOOL:
                return "true or false"
            case ValueType.ENUM:
                return f"one of {', '.join(spec.choices_in(self.version))}"
            case ValueType.SIZE:
                return "a size such as 128GB, 512MB or a number of bytes"
            case ValueType.URL | ValueType.METRICS_URL:
                schemes = url_schemes(spec, self.kind, self.version)
                return f"{schemes[0]}://127.0.0.1:PORT" if schemes[0] else "127.0.0.1:PORT"
            case _:
                return "a value"


def with_indefinite_article(name: str) -> str:
    return f"{'an' if name[0] in 'aeiou' else 'a'} {name}"
