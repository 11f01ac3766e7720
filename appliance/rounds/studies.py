"""The replicated state machine: all studies, their lineages and the results of requests.

It is deterministic, and nodes compare the hashes of their snapshots, also across releases. Every text that is stored in
it must therefore stay byte for byte: the rejections in ``Studies.results``, and ``StudyState.state_reason``.
"""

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
"""An ``open`` study is training or queued."""

ANSWERS_KEPT = 1000
"""The number of recent requests whose results are retained, for deduplication."""
PARTS_KEPT = 100
"""The number of partly received changes that are retained: as many as a leader processes concurrently."""
MOST_STUDIES = 1000

_STEERED: dict[str, tuple[State, str]] = {
    "pause": ("paused", "paused"),
    "resume": ("open", ""),
    "stop": ("finished", "stopped"),
}


@dataclass(slots=True)
class StudyState:
    """The replicated state of one study.

    Attributes:
        started_by, started_at: the site that started it, and the leader's wall time at that moment.
        approvals: the sites that have approved it (True) or refused it (False).
        state_reason: the reason why it is paused or finished.
        cohorts: for each base model, by digest, the sites of the masked sum that was committed on it.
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
        """Return the members that have approved the study."""
        return frozenset(member for member in members if self.sites.get(member))

    @property
    def describes(self) -> bool:
        """Whether the study begins with a statistics round, in which sites report column sums or row counts."""
        if self.study.only_judges:
            return False
        return bool(self.first.columns) or self.study.privacy.exchange == "sum"

    @property
    def outcome(self) -> str:
        """The reason why training has ended; empty while it continues. The text enters the replicated state."""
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
    """The serialized form of a ``StudyState``."""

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
    """Applies committed log entries, with the same result on every node.

    Attributes:
        by_name: all studies, in the order in which they were started.
        latest: the name of the study that trained most recently; None before the first one.
        next_round: the number of the next round, counted across all studies.
        results: for each recent request, the reason for its rejection, or an empty string if it succeeded.
        masked_sum: the committed sum of the next round, which is yet to be unmasked.
        removals: for each member, the sites that have requested its removal.
        protocol: the active protocol version; see ``ProtocolUpgrade``.
    """

    def __init__(self) -> None:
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
        """For each site, the highest sequence number among its requests whose results have been evicted."""

    @property
    def present(self) -> StudyState | None:
        """The study that trained most recently."""
        return self.by_name.get(self.latest or "")

    @property
    def had_any(self) -> bool:
        """Whether a study has ever been started, even one that has since been deleted."""
        return bool(self.by_name or self.answers or self.next_round)

    def awaits_protocol(self, founding_protocol: int) -> bool:
        """Return whether this is a new cluster whose log does not record its founding protocol version yet."""
        return self.protocol < founding_protocol and not self.had_any

    def encode(self) -> bytes:
        """Serialize the state for a snapshot."""
        saved = [
            _Saved(s.study, s.first, s.by, s.at, s.state, s.why, s.sites, s.lineage.entries, s.summed)
            for s in self.by_name.values()
        ]
        rest = self.latest, self.next_round, self.answers, self._parts, self.locked
        asked = self._numbers, self._forgotten, self.removals
        snapshot = _Snapshot(saved, *rest, *asked)
        if self.protocol > 1:  # protocol 1 keeps the bytes of release 0.2, because members compare their snapshots
            snapshot = msgspec.structs.replace(snapshot, protocol=self.protocol, authorized=self.authorized)
        return msgspec.msgpack.encode(snapshot)

    @classmethod
    def decode(cls, content: bytes) -> "Studies":
        """Deserialize the output of ``encode``. Raises msgspec's errors."""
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
        """Return a copy to which uncommitted entries can be applied. It shares the lineages: see ``unshare``."""
        other = copy.copy(self)
        other.by_name = {name: copy.copy(state) for name, state in self.by_name.items()}
        for state in other.by_name.values():
            state.sites, state.summed = dict(state.sites), dict(state.summed)
        other.answers, other.removals, other._parts = dict(self.answers), dict(self.removals), dict(self._parts)
        other._numbers, other._forgotten = dict(self._numbers), dict(self._forgotten)
        other.authorized = self.authorized.copy()
        return other

    def unshare(self, name: StudyName) -> None:
        """Give this copy its own lineage of a study (copy-on-write). Call it before adding a model to that study."""
        if (state := self.by_name.get(name)) is not None:
            self.by_name[name] = replace(state, models=state.lineage.entries)

    # --- applying committed entries -----------------------------------------------------------------------------------

    def read(self, data: bytes) -> GlobalModel | MaskedSum | CommittedChange | ProtocolUpgrade | None:
        """Decode a data entry; return None for a fragment of an incomplete one. Raises RemoteError."""
        found = read_entry(data)
        if isinstance(found, LegacyEntryPart):
            whole = self.gather(found)
            return None if whole is None else read_whole(whole)
        if not isinstance(found, SignedRequest):
            return found
        demand = read_demand(found)
        return CommittedChange(demand.request, demand.by, found.at, demand.change, demand.number)

    def upgrade(self, entry: ProtocolUpgrade) -> None:
        """Activate a protocol version."""
        self.protocol = max(self.protocol, entry.protocol)

    def is_replay(self, request: RequestId, by: NodeName, number: int) -> bool:
        """Return whether a request has been applied before, or is older than the retained results."""
        return request in self.answers or 0 < number <= self._forgotten.get(by, 0)

    def gather(self, part: LegacyEntryPart) -> bytes | None:
        """Buffer a fragment, and return the reassembled payload if it was the last one.

        A deposed leader may leave an incomplete sequence behind. Its successor starts again at offset 0.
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
        """Return the sequence number for a site's next request."""
        known = (number for site, number in self._numbers.values() if site == node)
        return 1 + max(known, default=self._forgotten.get(node, 0))

    def apply(self, entry: CommittedChange) -> bool:
        """Apply a change at most once, and return whether it took effect. A rejection is recorded in ``results``."""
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
        """Drop the requests that a membership change has fulfilled."""
        self.authorized.on_membership(members, learners)
        self.removals = {node: sites for node, sites in self.removals.items() if node in members}

    def refusal(self, name: StudyName) -> str:
        """Return the reason why no study with this name can be started; empty if one can."""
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
            state.sites[entry.by] = True  # starting a study implies approving it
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
        """Apply a committed masked sum if it is the first valid one for the next round, and return whether it is.

        Two sums on the same base model with different cohorts would allow a differencing attack on a single site.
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
        """Apply a committed model or final evaluation if it extends the lineage; return whether it does (invariant 2).

        An entry that does not extend it comes from a deposed leader, or belongs to a deleted study.
        """
        found = self.by_name.get(model.study)
        if found is None or model.round != self.next_round:
            return False
        if model.version == 0 and model.digest != found.first.digest:
            return False  # it belongs to a deleted study with the same name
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
        """Return whether the model came from the study's exchange, so that no leader can bypass secure aggregation."""
        if study.privacy.exchange == "sealed":
            return not model.roster
        locked, lineage = self.locked, self.by_name[study.name].lineage
        if locked is None or (locked.study, locked.roster) != (model.study, model.roster):
            return False
        # Only a rollback may repeat an earlier model. After one to the initial model, its successor may repeat as well.
        former = {each.digest for each in lineage.models[:-1]}
        return model.is_tally or model.base == self.by_name[study.name].first.digest or model.digest not in former

    # --- scheduling ---------------------------------------------------------------------------------------------------

    def waiting(self) -> Iterable[StudyState]:
        """Yield the open studies in queue order: the current one, then the others in the order they were started."""
        present = self.present
        if present is not None and present.state == "open":
            yield present
        yield from (state for state in self.by_name.values() if state.state == "open" and state is not present)

    def agenda(self, state: StudyState) -> RoundPlan:
        """Build the plan for a study's next round."""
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

    # --- per-node queries ---------------------------------------------------------------------------------------------

    def keeps_out(self, name: StudyName, node: NodeName) -> str:
        """Return the reason why a node is excluded from a study's rounds; empty if it takes part."""
        found = self.by_name.get(name)
        if found is None:
            return f"the study {name} was deleted"
        if found.state != "open":
            return f"the study {name} is {found.state}"
        if node not in found.sites:
            return f"this site has not approved the study {name}; review it with p2pfl-node study show {name}"
        return "" if found.sites[node] else f"this site has refused the study {name}"

    def kept(self, rule: Models) -> frozenset[Digest]:
        """Return the digests of the models and of any masked sum that a node retains on disk."""
        lineages = ((found.lineage, found.first) for found in self.by_name.values())
        each = (lineage.kept(rule) if lineage.head else {first.digest} for lineage, first in lineages)
        return frozenset(() if self.locked is None else (self.locked.digest,)).union(*each)


def _verdict(found: StudyState, tally: GlobalModel) -> str:
    """Return the ``state_reason`` of a finished evaluation-only study, naming the sites that did not take part."""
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
