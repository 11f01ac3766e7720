"""What a member checks before it masks its update: a leader may only name a roster that follows from the log."""

from collections.abc import Iterator
from dataclasses import dataclass

from appliance.common.ids import NodeName
from appliance.protocol.secagg_messages import Cohort
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.studies import Studies


@dataclass(frozen=True, slots=True)
class LocalView:
    """What this node knows itself.

    Attributes:
        voters: the members that vote.
        liars: how many of them may lie, as consensus counts.
        kept: its finished update.
    """

    node: NodeName
    voters: frozenset[NodeName]
    studies: Studies
    kept: FinishedUpdate | None
    liars: int = 0


def problems_with(roster: Cohort, here: LocalView) -> Iterator[str]:
    """Yield what speaks against taking part in a roster of a known study."""
    found = here.studies.by_name[roster.study]
    head, privacy = found.lineage.head, found.study.privacy
    members, holders = set(roster.members), set(roster.holders)
    if privacy.exchange != "sum" or roster.round != here.studies.next_round or here.studies.locked is not None:
        yield "its round is not one whose updates are to be summed now"
    if roster.study_digest != found.digest:
        yield "its study says something else than the one that this node knows"
    if head is None or head.digest != roster.base:
        yield "its base is not the study's newest model"
    if found.summed.get(roster.base, roster.members) != roster.members:
        yield "the updates of other sites were added up on this model before"
    if roster.voters != tuple(sorted(here.voters)):
        yield "it names other members than this node knows"
    if not members <= holders <= here.voters:
        yield "its members hold no shares, or its share holders are no voters"
    if any(names != tuple(sorted(set(names))) for names in (roster.members, roster.holders)):
        yield "its names are not in order"
    needed = found.study.updates_needed(len(here.voters))
    if len(members) < needed or len(holders) < privacy.threshold(len(here.voters), here.liars):
        yield f"{len(members)} members and {len(holders)} holders are too few"
    kept = here.kept
    is_mine = kept is not None and (kept.study, kept.round, kept.base) == (roster.study, roster.round, roster.base)
    if here.node in members and not is_mine:
        yield "this node has no finished update for it"
