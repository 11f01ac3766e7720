"""Validation of a proposed cohort against this node's own log, before the node takes part in it."""

from collections.abc import Iterator
from dataclasses import dataclass

from appliance.common.ids import NodeName
from appliance.protocol.secagg_messages import Cohort
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.studies import Studies


@dataclass(frozen=True, slots=True)
class LocalView:
    """The local state that a cohort is validated against.

    Attributes:
        voters: the voting members.
        max_faulty: the number of Byzantine nodes that consensus tolerates.
        update: this node's finished update, if any.
    """

    node: NodeName
    voters: frozenset[NodeName]
    studies: Studies
    kept: FinishedUpdate | None
    liars: int = 0


def problems_with(roster: Cohort, here: LocalView) -> Iterator[str]:
    """Yield each reason to reject a cohort. Its study must be known to this node."""
    found = here.studies.by_name[roster.study]
    head, privacy = found.lineage.head, found.study.privacy
    members, holders = set(roster.members), set(roster.holders)
    if privacy.exchange != "sum" or roster.round != here.studies.next_round or here.studies.locked is not None:
        yield "its round is not the next secure aggregation round"
    if roster.study_digest != found.digest:
        yield "its study definition differs from this node's"
    if head is None or head.digest != roster.base:
        yield "its base is not the study's latest model"
    if found.summed.get(roster.base, roster.members) != roster.members:
        yield "a different set of sites was already summed on this base model"
    if roster.voters != tuple(sorted(here.voters)):
        yield "its voters differ from this node's configuration"
    if not members <= holders <= here.voters:
        yield "not all its members are share holders, or not all holders are voters"
    if any(names != tuple(sorted(set(names))) for names in (roster.members, roster.holders)):
        yield "its node names are not sorted and unique"
    needed = found.study.updates_needed(len(here.voters))
    if len(members) < needed or len(holders) < privacy.threshold(len(here.voters), here.liars):
        yield f"{len(members)} members and {len(holders)} share holders are too few"
    kept = here.kept
    is_mine = kept is not None and (kept.study, kept.round, kept.base) == (roster.study, roster.round, roster.base)
    if here.node in members and not is_mine:
        yield "this node has no finished update for it"
