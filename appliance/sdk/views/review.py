"""What a site should know before it decides on a study: ``study show`` and ``/v1/studies/NAME/review``."""

from typing import Literal

from msgspec import Struct

from appliance.common.ids import Digest, NodeName

SectionKey = Literal["overview", "shared", "risks", "work", "readiness", "sites"]
UNUSUAL_HEADING = "unusual"
"""The topic of a summary that lists weakened protections. An ordinary study lacks it."""


class Topic(Struct, frozen=True):
    """Statements under one short heading."""

    heading: str
    texts: list[str]


class ReviewSection(Struct, frozen=True, kw_only=True):
    key: SectionKey
    title: str
    topics: list[Topic]


class ReviewCommand(Struct, frozen=True, kw_only=True):
    """A command for the site's operator. ``options`` follow ``command``, and may be put on a line of their own."""

    purpose: str
    command: str
    options: str = ""


class StudyReview(Struct, frozen=True, kw_only=True):
    """A study in plain words, as it concerns one site. Each text of a topic is one line of visible characters.

    Attributes:
        state: the study's state, such as "is waiting for approvals".
        decision: a sentence with the site's decision; empty while it is due, or if the site takes no part.
        digest, settings: the digest to which an approval is bound, and the study file that has this digest.
        commands: what the site's operator can do about the study.
        is_open: whether the site can still approve or refuse the study.
        changes: what the pending amendment changes, if the review is about one. It comes first.
        summary: what is needed to decide. The section ``overview`` has the whole of each topic that is cut short.
    """

    site: NodeName
    state: str
    digest: Digest
    settings: str
    sections: list[ReviewSection]
    commands: list[ReviewCommand]
    is_open: bool
    summary: list[Topic] = []
    decision: str = ""
    changes: list[Topic] = []
