"""What is signed, and what nodes and kvtierctl tell each other about it. Pure.

All of it travels and is stored as JSON. Each field is bounded, since it may come from a peer.
"""

import enum
import functools
import hashlib
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from kvtierd.base.sanitize import sanitize
from kvtierd.base.secrets.redact import redact
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.rollout.verdict.checks import RolloutCheck, RolloutVerdict, Thresholds

DRAFT_NUMBER = 0  # of a revision that is only previewed, which no node takes
MAX_NUMBER = 2**31
MAX_LINE_CHARS = 1000
MAX_NAMES = 256
MAX_CHANGES = 40
MAX_KNOWN_FILES = 64
MAX_PAYLOAD_CHARS = 96 * 1024  # two revisions must fit into one message

NOT_ALLOWED = "revision.not-allowed"
OWN_EDITS = "revision.own-edits"
OWN_EDITS_HINT = (
    "move the edits into the CA's copy or into that host's conf.d,"
    " or drop them with kvtierctl apply --cluster --force"
)

Line = Annotated[str, AfterValidator(lambda text: sanitize(text[:MAX_LINE_CHARS]))]
Names = Annotated[tuple[Line, ...], Field(max_length=MAX_NAMES)]
Number = Annotated[int, Field(ge=0, le=MAX_NUMBER)]


class JsonMessage(BaseModel):
    """The base of all models here. An error never quotes the input, which may have the settings' secrets."""

    model_config = ConfigDict(frozen=True, hide_input_in_errors=True)

    def encode(self) -> bytes:
        return self.model_dump_json(exclude_defaults=True).encode()

    @classmethod
    def decode[M: JsonMessage](cls: type[M], data: bytes) -> M:
        """Returns the message in these bytes. Raises ``ClusterError``."""
        try:
            return cls.model_validate_json(data)
        except ValidationError as error:
            why = error.errors(include_input=False)[0]["msg"]
            raise ClusterError(f"a malformed {cls.__name__}", why=why, code="cluster.malformed") from None


class Content(JsonMessage):
    """What a host's main settings file is to hold.

    Attributes:
        number: The revision that has brought the text.
        text: ``None`` stands for the file that each host had up to that revision, as before the first one. kvtierctl
            signs no text that a node has given it, or that node could have any text signed.
        links: The targets that this revision gives to links of weights.
    """

    number: Number
    text: str | None = Field(None, repr=False)
    links: Annotated[dict[str, str], Field(max_length=MAX_NAMES)] = {}


class ClusterRevision(JsonMessage):
    """One state of the cluster's settings, with the way to it and the way back.

    Attributes:
        nonce: Random, so that the id tells nothing of the text.
        author: The user and machine that signed it.
        changes: The changed settings, with secrets masked.
        earlier: What the cluster ran before, which has passed its trial.
        is_rollback: It brings an earlier content back.
        known_files: The digests of files that are no host's own edits, for a host that no revision has written to.
        limits: For the verdict of the hosts that try it first.
        takes_back: A bad verdict withdraws it, and every host returns to ``earlier``.
        drops_own_edits: It replaces the file of a host that has edits of its own, too.
    """

    cluster: Line
    number: Number
    nonce: Line
    author: Line
    at_unix_seconds: float
    changes: Annotated[tuple[Line, ...], Field(max_length=MAX_CHANGES)] = ()
    content: Content
    earlier: Content
    is_rollback: bool = False
    is_private: bool = False  # only the file's owner may read the text
    known_files: Annotated[tuple[Line, ...], Field(max_length=MAX_KNOWN_FILES)] = ()
    limits: Thresholds
    takes_back: bool = False
    drops_own_edits: bool = False
    retired_names: Names = ()


class SignedRevision(JsonMessage):
    """A compressed ``ClusterRevision`` and the CA's signature, both in base64."""

    payload: str = Field(max_length=MAX_PAYLOAD_CHARS, repr=False)
    signature: str = Field(max_length=4096, repr=False)

    @functools.cached_property
    def id(self) -> str:
        return hashlib.sha256(self.payload.encode()).hexdigest()[:16]


class HostStage(enum.StrEnum):
    """How far one host is with a revision, or with the way back from it."""

    CHECKING = "checking"
    BLOCKED = "blocked"  # until an operator acts there
    WAITING = "waiting"
    TRYING = "trying"
    FOLLOWING = "following"
    DONE = "done"


class Obstacle(JsonMessage):
    """Why a host cannot take a revision."""

    code: Line
    message: Line
    why: Line = ""
    hint: Line = ""

    @classmethod
    def of(cls, error: KvtierError) -> Obstacle:
        message, why, hint = map(redact, (error.message, error.why, error.hint))
        return cls(code=error.stable_code, message=message, why=why, hint=hint)

    @property
    def text(self) -> str:
        return KvtierError(self.message, why=self.why, hint=self.hint).one_line()


class Effect(JsonMessage):
    """What a revision does to one host, as far as the order of the hosts depends on it.

    Attributes:
        units: Those that start or restart with it.
        ties: Hosts that share one of these labels can only try it together.
        removes_units: Such a host comes last, since another may first have to take an engine over.
    """

    units: Names = ()
    ties: Names = ()
    removes_units: bool = False


class HostReport(JsonMessage):
    """What one host says of itself. Nobody passes it on to other nodes, so no node can speak for another.

    Attributes:
        is_way_back: It is about the way back from the withdrawn revision.
        has_tried: The host was among the first, so it has compared its traffic.
        detail: What the host waits for, or the reason for its verdict.
        untried_units: Those that had not served with the change at an unproven verdict, which may still turn bad.
        is_settled: The host has seen all hosts that answer finish.
    """

    revision_id: Line
    is_way_back: bool = False
    stage: HostStage
    effect: Effect = Effect()
    obstacle: Obstacle | None = None
    has_tried: bool = False
    verdict: RolloutVerdict | None = None
    detail: Line = ""
    untried_units: Names = ()
    is_settled: bool = False

    @property
    def has_ended(self) -> bool:
        return self.stage in {HostStage.DONE, HostStage.BLOCKED}


class RevisionFailure(JsonMessage):
    """The first bad verdict on a revision. Every node passes it on."""

    revision_id: Line
    node: Line
    why: Line


class Offer(JsonMessage):
    """One side of an exchange between two nodes, or between kvtierctl and a node.

    Attributes:
        number, held: The newest revision, and its id. A second id is that of another text under the same number.
        signed: Those of them that the other side is known to lack.
    """

    number: Number = 0
    held: Annotated[tuple[Line, ...], Field(max_length=2)] = ()
    signed: Annotated[tuple[SignedRevision, ...], Field(max_length=2)] = ()
    failure: RevisionFailure | None = None
    report: HostReport | None = None


class Progress(Offer):
    """A node's answer to kvtierctl, with what it knows of the other hosts.

    Attributes:
        nodes: All of its cluster.
        reports: By node, its own too.
        absent: Why a host has no report, or has fallen silent.
        is_past_trial: No host is left to try the revision first, and it has not failed.
        checks: Of its own verdict, if it has tried the revision.
    """

    nodes: tuple[Line, ...] = ()
    reports: dict[Line, HostReport] = {}
    absent: dict[Line, Line] = {}
    is_past_trial: bool = False
    checks: tuple[RolloutCheck, ...] = ()


class Preview(JsonMessage):
    """A node's answer to a draft.

    Attributes:
        file_digest: Of its main file as it is now.
        has_own_edits: ``None`` if no revision has written that file yet.
        cost: A ``ReloadReply`` as JSON.
        names_in_use: Those that its engines serve now, and that clients ask for.
        names_after: Those that its engines would serve.
        links: Those of the draft's that it has; ``None`` from a release that switches none.
    """

    obstacle: Obstacle | None = None
    file_digest: Line = ""
    has_own_edits: bool | None = None
    effect: Effect = Effect()
    cost: dict[str, Any] = {}
    names_in_use: Names = ()
    names_after: Names = ()
    links: Names | None = None


class HistoryRow(JsonMessage):
    """One revision in ``kvtierctl history``. ``outcome`` is "taken", "failed" or "withdrawn"."""

    number: Number
    author: Line
    at_unix_seconds: float
    changes: Annotated[tuple[Line, ...], Field(max_length=MAX_CHANGES)] = ()
    returns_to: Number | None = None
    outcome: Line
    why: Line = ""


class HistoryQuery(JsonMessage):
    """Asks a node for its history, and for the revision with this number, if any."""

    number: Number = 0


class History(JsonMessage):
    """The revisions that a node keeps, oldest first."""

    rows: tuple[HistoryRow, ...] = ()
    signed: SignedRevision | None = None
