"""All studies of the cluster: what is committed about them, and whose turn it is. Pure, and the same on every node."""

import copy
from collections.abc import Collection, Iterable
from dataclasses import InitVar, dataclass, field, replace
from typing import Literal

import msgspec
from msgspec import UNSET, Struct, UnsetType

from appliance.common.absence import REASONS, REFUSED
from appliance.common.ids import Digest, NodeName, RequestId, Round, StudyName
from appliance.common.model_metadata import GlobalModel, MaskedSum, RoundKind, WallTime
from appliance.common.settings import Models
from appliance.common.study import FirstModel, Study, problem_of
from appliance.protocol.log_entries import read_entry, read_whole
from appliance.protocol.requests import (
    AcceptProtocol,
    AddMember,
    AuthorizeRollback,
    CommittedChange,
    LegacyEntryPart,
    Promote,
    ProtocolUpgrade,
    RemoveMember,
    SetApproval,
    SetStudyState,
    SignedRequest,
    StartStudy,
    read_demand,
)
from appliance.rounds.authorized_requests import AuthorizedRequests
from appliance.rounds.lineage import KEPT, Lineage
from appliance.rounds.plan import RoundPlan

State = Literal["open", "paused", "finished"]
"""``open``: it trains, or waits for its turn."""

ANSWERS_KEPT = 1000
"""How many of the latest requests are remembered, so that none of them is done twice."""
PARTS_KEPT = 100
"""How many incomplete changes are kept: as many as a leader works on at a time."""
MOST_STUDIES = 1000

_STEERED: dict[str, tuple[State, str]] = {
    "pause": ("paused", "paused"),
    "resume": ("open", ""),
    "stop": ("finished", "stopped"),
}


@dataclass(slots=True)
class StudyState:
    """One study, as the cluster has it.

    Attributes:
        by, at: the site that started it, and when, by the leader's wall clock.
        sites: those that have approved it (True) or refused it (False).
        why: it is paused or finished.
        summed: for each model, by digest, the sites whose updates are in the sum that was committed on it.
    """

    study: Study
    first: FirstModel
    by: NodeName
    at: WallTime
    state: State = "open"
    why: str = ""
    sites: dict[NodeName, bool] = field(default_factory=dict)
    summed: dict[Digest, tuple[NodeName, ...]] = field(default_factory=dict)
    models: InitVar[Iterable[GlobalModel]] = ()
    lineage: Lineage = field(init=False)
    digest: Digest = field(init=False)

    def __post_init__(self, models: Iterable[GlobalModel]) -> None:
        fresh = 0 if self.study.initial else 1 + self.describes
        self.lineage = Lineage(models, self.study.rounds.measure, fresh=fresh)
        self.digest = self.study.digest

    def approving(self, members: Collection[NodeName]) -> frozenset[NodeName]:
        """Return the members that take part."""
        return frozenset(member for member in members if self.sites.get(member))

    @property
    def describes(self) -> bool:
        """Whether the first round trains nothing: the sites tell sums of their columns, or how many rows they have."""
        if self.study.only_judges:
            return False
        return bool(self.first.columns) or self.study.privacy.exchange == "sum"

    @property
    def outcome(self) -> str:
        """Why no model is trained any more; empty while some are."""
        rounds, head, best = self.study.rounds, self.lineage.head, self.lineage.race
        if head is None:
            return ""
        if self.study.only_judges:
            return "it has judged its model"
        trained = head.version - self.describes
        if rounds.last is not None and trained >= rounds.last:
            return f"it has trained {_rounds(rounds.last)}"
        if rounds.patience and best.since >= rounds.patience:
            return f"{best.measure.name} has not improved for {_rounds(rounds.patience)}"
        return ""


class _Saved(Struct, frozen=True, forbid_unknown_fields=True):
    """A study in a snapshot."""

    study: Study
    first: FirstModel
    by: NodeName
    at: WallTime
    state: State
    why: str
    sites: dict[NodeName, bool]
    models: list[GlobalModel]
    summed: dict[Digest, tuple[NodeName, ...]] = {}


class _Snapshot(Struct, frozen=True, forbid_unknown_fields=True):
    studies: list[_Saved]
    latest: StudyName | None
    next_round: Round
    answers: dict[RequestId, str]
    parts: dict[RequestId, bytes]
    locked: MaskedSum | None
    numbers: dict[RequestId, tuple[NodeName, int]] = {}
    forgotten: dict[NodeName, int] = {}
    removals: dict[NodeName, list[NodeName]] = {}
    protocol: int | UnsetType = UNSET
    authorized: AuthorizedRequests | UnsetType = UNSET


_decoder = msgspec.msgpack.Decoder(_Snapshot)


class Studies:
    """Grows with each committed entry, in the same way on every node.

    Attributes:
        by_name: all studies, in the order in which they take turns.
        latest: the study that trained last; None before the first.
        next_round: the one to come, of whichever study.
        answers: why each of the last requests was refused; empty for one that was done.
        locked: the sum of the next round's updates, which its members are to open.
        removals: for each member, the sites that want it to leave.
        protocol: whose rules and formats apply; see ``ProtocolUpgrade``.
    """

    def __init__(self) -> None:
        """Begin without a study."""
        self.by_name: dict[StudyName, StudyState] = {}
        self.latest: StudyName | None = None
        self.next_round: Round = 0
        self.answers: dict[RequestId, str] = {}
        self.locked: MaskedSum | None = None
        self.removals: dict[NodeName, list[NodeName]] = {}
        self.protocol = 1
        self.authorized = AuthorizedRequests()
        self._parts: dict[RequestId, bytes] = {}
        self._numbers: dict[RequestId, tuple[NodeName, int]] = {}
        self._forgotten: dict[NodeName, int] = {}
        """The largest number of each site's requests whose answers are not kept any more."""

    @property
    def present(self) -> StudyState | None:
        """The study that trained last."""
        return self.by_name.get(self.latest or "")

    @property
    def had_any(self) -> bool:
        """Whether anybody ever started a study, even if it is deleted by now."""
        return bool(self.by_name or self.answers or self.next_round)

    def awaits_protocol(self, founding_protocol: int) -> bool:
        """Tell whether this is a new cluster whose log does not state the protocol of its founders yet."""
        return self.protocol < founding_protocol and not self.had_any

    def encode(self) -> bytes:
        """Return all of it, for a snapshot."""
        saved = [
            _Saved(s.study, s.first, s.by, s.at, s.state, s.why, s.sites, s.lineage.entries, s.summed)
            for s in self.by_name.values()
        ]
        rest = self.latest, self.next_round, self.answers, self._parts, self.locked
        asked = self._numbers, self._forgotten, self.removals
        snapshot = _Snapshot(saved, *rest, *asked)
        if self.protocol > 1:  # until then, the bytes are those of version 0.2: members compare their snapshots
            snapshot = msgspec.structs.replace(snapshot, protocol=self.protocol, authorized=self.authorized)
        return msgspec.msgpack.encode(snapshot)

    @classmethod
    def decode(cls, content: bytes) -> "Studies":
        """Return what ``encode`` wrote. Raises what msgspec does."""
        found, studies = _decoder.decode(content), cls()
        for s in found.studies:
            state = StudyState(s.study, s.first, s.by, s.at, s.state, s.why, dict(s.sites), dict(s.summed), s.models)
            studies.by_name[s.study.name] = state
        studies.latest, studies.next_round = found.latest, found.next_round
        studies.answers, studies._parts, studies.locked = dict(found.answers), dict(found.parts), found.locked
        studies._numbers, studies._forgotten = dict(found.numbers), dict(found.forgotten)
        studies.removals = {node: list(sites) for node, sites in found.removals.items()}
        studies.protocol, studies.authorized = found.protocol or 1, found.authorized or AuthorizedRequests()
        return studies

    def copy(self) -> "Studies":
        """Return a state to which uncommitted entries can be applied. It shares the lineages: see ``unshare``."""
        other = copy.copy(self)
        other.by_name = {name: copy.copy(state) for name, state in self.by_name.items()}
        for state in other.by_name.values():
            state.sites, state.summed = dict(state.sites), dict(state.summed)
        other.answers, other.removals, other._parts = dict(self.answers), dict(self.removals), dict(self._parts)
        other._numbers, other._forgotten = dict(self._numbers), dict(self._forgotten)
        other.authorized = self.authorized.copy()
        return other

    def unshare(self, name: StudyName) -> None:
        """Give a copy its own lineage of a study, before a model is added to it."""
        if (state := self.by_name.get(name)) is not None:
            self.by_name[name] = replace(state, models=state.lineage.entries)

    # --- what consensus commits --------------------------------------------------------------------------------------

    def read(self, data: bytes) -> GlobalModel | MaskedSum | CommittedChange | ProtocolUpgrade | None:
        """Return what a data entry says; None for a part whose rest is still to come. Raises RemoteError."""
        found = read_entry(data)
        if isinstance(found, LegacyEntryPart):
            whole = self.gather(found)
            return None if whole is None else read_whole(whole)
        if not isinstance(found, SignedRequest):
            return found
        demand = read_demand(found)
        return CommittedChange(demand.request, demand.by, found.at, demand.change, demand.number)

    def upgrade(self, entry: ProtocolUpgrade) -> None:
        """Begin to apply a protocol's rules."""
        self.protocol = max(self.protocol, entry.protocol)

    def is_replay(self, request: RequestId, by: NodeName, number: int) -> bool:
        """Tell whether a request was applied before, or is older than those that are remembered."""
        return request in self.answers or 0 < number <= self._forgotten.get(by, 0)

    def gather(self, part: LegacyEntryPart) -> bytes | None:
        """Take in a part of a change; return the whole once this was the last one.

        A leader that was replaced may leave parts behind. The next leader begins anew.
        """
        before = self._parts.pop(part.request, b"")[: part.start]
        if len(before) != part.start:
            return None
        if part.is_last:
            return before + part.content
        self._parts[part.request] = before + part.content
        if len(self._parts) > PARTS_KEPT:
            del self._parts[next(iter(self._parts))]
        return None

    def next_number(self, node: NodeName) -> int:
        """Return a number for a site's next request."""
        known = (number for site, number in self._numbers.values() if site == node)
        return 1 + max(known, default=self._forgotten.get(node, 0))

    def apply(self, entry: CommittedChange) -> bool:
        """Do what was asked for, once; tell whether anything changed. ``answers`` says why not."""
        if self.is_replay(entry.request, entry.by, entry.number):
            return False
        if entry.number:
            self._numbers[entry.request] = entry.by, entry.number
        match entry.change:
            case StartStudy():
                refusal = self._start(entry, entry.change)
            case SetApproval():
                refusal = self._decide(entry.by, entry.change)
            case SetStudyState():
                refusal = self._steer(entry.by, entry.change)
            case RemoveMember(node, wanted):
                refusal = ""
                others = {*self.removals.get(node, ())} - {entry.by}
                self.removals[node] = sorted(others | {entry.by} if wanted else others)
            case AddMember() | Promote() | AuthorizeRollback():
                refusal = ""
                self.authorized.add(entry.by, entry.change)
            case AcceptProtocol():
                refusal = "it is valid only as part of a protocol upgrade"
        self._answer(entry.request, refusal)
        return not refusal

    def _answer(self, request: RequestId, refusal: str) -> None:
        self.answers[request] = refusal
        if len(self.answers) > ANSWERS_KEPT:
            oldest = next(iter(self.answers))
            del self.answers[oldest]
            if oldest in self._numbers:
                site, number = self._numbers.pop(oldest)
                self._forgotten[site] = max(number, self._forgotten.get(site, 0))

    def members_changed(self, members: Collection[NodeName], learners: Collection[NodeName] = ()) -> None:
        """Forget the requests that a change of the membership has carried out."""
        self.authorized.on_membership(members, learners)
        self.removals = {node: sites for node, sites in self.removals.items() if node in members}

    def refusal(self, name: StudyName) -> str:
        """Return why no study of this name can be started; empty if one can."""
        if name in self.by_name:
            by = self.by_name[name].by
            return f"there is a study {name} already, started at {by}; give this one another name, or delete that one"
        if len(self.by_name) >= MOST_STUDIES:
            return f"there are {MOST_STUDIES} studies; delete one that nobody needs: p2pfl-node study delete NAME"
        return ""

    def _start(self, entry: CommittedChange, change: StartStudy) -> str:
        study = change.study
        refusal = self.refusal(study.name) or problem_of(study)
        if not refusal:
            state = StudyState(study, change.first, entry.by, entry.at)
            state.sites[entry.by] = True  # the site that starts a study has seen it
            self.by_name[study.name] = state
        return refusal

    def _decide(self, by: NodeName, change: SetApproval) -> str:
        found = self.by_name.get(change.study)
        if found is None:
            return _unknown(change.study)
        if found.digest != change.digest:
            return f"the study {change.study} is another one than its operator saw: look at it again, and decide again"
        found.sites[by] = change.approves
        return ""

    def _steer(self, by: NodeName, change: SetStudyState) -> str:
        name, found = change.study, self.by_name.get(change.study)
        if found is None:
            return _unknown(name)
        if change.to == "delete":
            del self.by_name[name]
            if self.locked is not None and self.locked.study == name:
                self.locked = None
            return ""
        state, why = _STEERED[change.to]
        if found.state in ("finished", state):
            return f"the study {name} is {found.state} already"
        found.state, found.why = state, why and f"an operator at {by} {why} it"
        return ""

    def lock(self, locked: MaskedSum) -> bool:
        """Take in a committed sum, if it is the first one of the next round; tell whether it is.

        Two sums on one model with different sites in them would tell what a single site counts there.
        """
        found = self.by_name.get(locked.study)
        if found is None or self.locked is not None or locked.round != self.next_round:
            return False
        head = found.lineage.head
        if found.study.privacy.exchange != "sum" or head is None or head.digest != locked.base:
            return False
        if not found.study.privacy.trusted_sites:
            if found.summed.setdefault(locked.base, locked.members) != locked.members:
                return False
            if len(found.summed) > KEPT:
                del found.summed[next(iter(found.summed))]
        self.locked = locked
        return True

    def add(self, model: GlobalModel) -> bool:
        """Take in a committed model, or a tally; tell whether it follows what is there (invariant 2).

        One that doesn't comes from a leader that was replaced meanwhile, or its study was deleted.
        """
        found = self.by_name.get(model.study)
        if found is None or model.round != self.next_round:
            return False
        if model.version == 0 and model.digest != found.first.digest:
            return False  # a deleted study had the same name
        if model.updates and not self._is_of_exchange(found.study, model):
            return False
        outcome = found.outcome
        if not found.lineage.apply(model):
            return False
        self.latest, self.next_round, self.locked = model.study, model.round + 1, None
        if model.request is not None:
            self._answer(model.request, "")
            self.authorized.on_rollback(model.request)
        if model.is_tally and found.state != "finished":
            found.state, found.why = "finished", _verdict(found, model) if found.study.only_judges else outcome
        return True

    def _is_of_exchange(self, study: Study, model: GlobalModel) -> bool:
        """Tell whether the updates came together as the study says: a leader can't skip the sum."""
        if study.privacy.exchange == "sealed":
            return not model.roster
        locked, lineage = self.locked, self.by_name[study.name].lineage
        if locked is None or (locked.study, locked.roster) != (model.study, model.roster):
            return False
        # An earlier model may return only by a rollback; but after one to the first, the second may return, too.
        former = {each.digest for each in lineage.models[:-1]}
        return model.is_tally or model.base == self.by_name[study.name].first.digest or model.digest not in former

    # --- whose turn it is --------------------------------------------------------------------------------------------

    def waiting(self) -> Iterable[StudyState]:
        """Yield the open studies in the order of their turns: the one that trains first, then as they were started."""
        present = self.present
        if present is not None and present.state == "open":
            yield present
        yield from (state for state in self.by_name.values() if state.state == "open" and state is not present)

    def agenda(self, state: StudyState) -> RoundPlan:
        """Return what the next round of a study is to be."""
        head = state.lineage.head
        maker = state.by if head is None else head.leader
        kind: RoundKind = "judge" if state.outcome else "train"
        if head is not None and head.digest == state.first.digest and state.describes:  # also after a rollback
            kind = "describe"
        locked = self.locked if self.locked is not None and self.locked.study == state.study.name else None
        refused = {site for site, approves in state.sites.items() if state.study.only_judges and not approves}
        return RoundPlan(
            state.study,
            state.first,
            head,
            self.next_round,
            kind,
            maker,
            locked,
            frozenset(refused),
            judged=state.lineage.race.known(head.digest) if head is not None and kind == "judge" else None,
            sites=None if head is None else state.summed.get(head.digest),
        )

    # --- for one node ------------------------------------------------------------------------------------------------

    def keeps_out(self, name: StudyName, node: NodeName) -> str:
        """Return why a node takes no part in a study's rounds; empty if it does."""
        found = self.by_name.get(name)
        if found is None:
            return f"the study {name} was deleted"
        if found.state != "open":
            return f"the study {name} is {found.state}"
        if node not in found.sites:
            return f"this site has not approved the study {name}: look at it, and decide: p2pfl-node study show {name}"
        return "" if found.sites[node] else f"this site has refused the study {name}"

    def kept(self, rule: Models) -> frozenset[Digest]:
        """Return the models whose bytes a node keeps."""
        lineages = ((found.lineage, found.first) for found in self.by_name.values())
        each = (lineage.kept(rule) if lineage.head else {first.digest} for lineage, first in lineages)
        return frozenset(() if self.locked is None else (self.locked.digest,)).union(*each)


def _verdict(found: StudyState, tally: GlobalModel) -> str:
    """Return a text such as "it has judged its model at 2 of 3 sites, not at node2 (down)"."""
    if not tally.updates:
        return "nobody could read what the sites had found; start another study that judges the model"
    text = found.outcome if tally.judged else "no site has enough test rows to judge its model"
    if tally.updates == tally.members or not tally.judged:
        return text
    reasons = {site: REFUSED if found.sites.get(site) is False else REASONS[why] for site, why in tally.absent.items()}
    names = ", ".join(f"{site} ({why})" for site, why in sorted(reasons.items()))
    return f"{text} at {tally.updates} of {tally.members} sites{names and f', not at {names}'}"


def _rounds(count: int) -> str:
    return "one round" if count == 1 else f"{count} rounds"


def _unknown(name: StudyName) -> str:
    return f"there is no study {name}; see p2pfl-node study list"
