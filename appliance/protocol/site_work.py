"""The message in which a site tells all members about its work for the studies' next rounds."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, Round, StudyName, Term
from appliance.protocol.base import Message
from appliance.protocol.model_metadata import Epsilon, SiteReport
from appliance.protocol.transcript import Question

MAX_REPORTED_STUDIES = 256

Percent = Annotated[int, Meta(ge=0, le=100)]
WorkState = Literal["working", "queued", "finished"]
"""``queued``: the site does another study's work first, or is changing over from it."""


class StudyWork(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A site's work for one study's next round.

    Attributes:
        after: the round of the study's latest entry. Unlike the next round's number, other studies don't change it.
        absence: the reason why the site can't take part in the round; None if it can.
        is_advancing: whether the study has ``rounds.max_training_s``, and the work has advanced within a deadline.
        percent: the rounded progress of work that advances. A study with differential privacy has none.
        ends_wait: whether the member's operator wants the round's deadline to be postponed no further.
        epsilon: the privacy budget that the study has spent at this site, including the finished update.
        report: the finished update's summary statistics, if the study shares them.
        question: in an analysis, what the finished update answers.
        amendment: the study's ``amendment_digest`` at the sender. An amendment can replace a round under way.
    """

    after: Round
    state: WorkState = "working"
    absence: Absence | None = None
    is_advancing: bool = False
    percent: Percent | None = None
    ends_wait: bool = False
    epsilon: Epsilon = 0.0
    report: SiteReport | UnsetType = UNSET
    question: Question | UnsetType = UNSET
    amendment: Digest | UnsetType = UNSET


class LeaderState(Struct, frozen=True, forbid_unknown_fields=True):
    """What a site must know from the leader before it starts work.

    Attributes:
        applied_index: the last log entry that the leader has applied.
        begins_in_s: the time until the next round begins, for the studies that wait for their ``rounds.interval_s``.
    """

    term: Term
    applied_index: Annotated[int, Meta(ge=0)]
    begins_in_s: Annotated[dict[StudyName, Annotated[float, Meta(ge=0, le=1e9)]], Meta(max_length=MAX_REPORTED_STUDIES)]


class SiteWork(Message, frozen=True, tag="Work"):
    """A member's work. It replaces that member's earlier reports, and is repeated while a study is open.

    Attributes:
        next_round: the sender's next round. The report says nothing about a study that has committed since.
        studies: a study that is missing here has the default ``StudyWork``.
        training: the study that the site trains, or has trained last and may continue; None if there is none.
        is_loading: whether the site is loading that study's code and data, after the work of another study.
        load_s: the time that this loading has taken; 0 until it has ended.
        analysis: the analysis that the site is computing; None if there is none.
        leader: set by the leader, once the first entry of its term is committed.
    """

    next_round: Round
    studies: Annotated[dict[StudyName, StudyWork], Meta(max_length=MAX_REPORTED_STUDIES)] = field(default_factory=dict)
    training: StudyName | None = None
    is_loading: bool = False
    load_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    analysis: StudyName | None = None
    leader: LeaderState | None = None
