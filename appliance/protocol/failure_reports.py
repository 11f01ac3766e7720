"""A site's last failure in a study, and the traceback that its operator has released. Neither enters the log."""

from typing import Annotated

from msgspec import Meta, Struct

from appliance.common.data_problems import DataProblem, ExceptionType
from appliance.common.ids import Digest, NodeName
from appliance.protocol.base import Message
from appliance.protocol.bundle import MAX_PATH_BYTES
from appliance.protocol.model_metadata import RoundKind, WallTime

MAX_TRACEBACK_CHARS = 16_000
"""In UTF-8, a traceback still fits into one small message."""
PRIVATE_REFUSAL = "its privacy guarantee does not cover a traceback, which can quote rows"

StartId = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}-[0-9]{1,20}\.[0-9]{6}\Z")]
"""A value of ``start_id``."""
RevisionNumber = Annotated[int, Meta(ge=1, le=2**20)]


class FailedRevision(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The revision of a study that has failed, and its proposer. A withdrawal may remove it from the study's state."""

    number: RevisionNumber
    digest: Digest
    by: NodeName


class SiteFailure(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What all members may know of a site's failed work.

    Attributes:
        round: the study's own number of the training round; 0 for other work.
        exception: None unless a bundle's code has raised one, in a study without differential privacy.
        file, line: the innermost frame in the bundle; empty and 0 if there is none.
    """

    revision: FailedRevision
    work: RoundKind
    round: Annotated[int, Meta(ge=0, le=2**40)] = 0
    problem: DataProblem = "other"
    exception: ExceptionType | None = None
    file: Annotated[str, Meta(max_length=MAX_PATH_BYTES)] = ""
    line: Annotated[int, Meta(ge=0, le=2**20)] = 0

    def __post_init__(self) -> None:
        if not self.file.isprintable():
            raise ValueError("a file's name has unprintable characters")


class ReleasedTraceback(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A traceback that a site's operator has read, and shares.

    Attributes:
        at: the site's Unix time of the failure.
        recipients: the site that started the study, and the proposer of the revision.
        text: may quote the site's rows, so it is never logged.
    """

    revision: FailedRevision
    at: WallTime
    recipients: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=2)]
    text: Annotated[str, Meta(max_length=MAX_TRACEBACK_CHARS)]

    def __repr__(self) -> str:
        return f"ReleasedTraceback(recipients={self.recipients})"


class FailureRecord(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One site's last failure in a study, and its last released traceback, which may be that of an earlier failure."""

    failure: SiteFailure | None = None
    traceback: ReleasedTraceback | None = None

    def for_site(self, site: NodeName) -> "FailureRecord":
        """Return the part that a site may have."""
        if self.traceback is None or site in self.traceback.recipients:
            return self
        return FailureRecord(failure=self.failure)


class FailureReport(Message, frozen=True, tag="FailureReport"):
    """The sender's record for a study. It is repeated until the receiver acknowledges it."""

    start: StartId
    record: FailureRecord


class FailureAck(Message, frozen=True, tag="FailureAck"):
    """Acknowledges that the sender has durably stored the record with this digest."""

    start: StartId
    digest: Digest
