"""Cluster health derived from a node's status: quorum counts, a one-line summary, node states and fault tolerance."""

import math
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple, Self

from msgspec.structs import replace

from appliance.common.absence import REASONS, REFUSED, any_of, listed
from appliance.common.ids import NodeName
from appliance.common.quorum import quorum
from appliance.operator.formatting import ends, idle
from appliance.operator.host_diagnostics import CERTIFICATE_WARNS_DAYS, strangers
from appliance.operator.views import NodeView, ProblemView, Status
from appliance.protocol.versioning import PROTOCOL


class QuorumCount(NamedTuple):
    """Counts of voters: up, needed for a quorum, and in total. Learners are not counted."""

    up: int
    needed: int
    members: int

    @classmethod
    def of(cls, voters: Collection[NodeName], up: Collection[NodeName], liars: int = 0) -> Self:
        """Count the ``voters`` that are up. ``max_byzantine`` is the number of Byzantine voters tolerated."""
        return cls(len(set(up).intersection(voters)), quorum(len(voters), liars), len(voters))

    @property
    def spare(self) -> int:
        """The number of further failures tolerated. If negative, the number of voters that must recover."""
        return self.up - self.needed


def votes(status: Status) -> QuorumCount:
    """Return the quorum count as seen by one node."""
    up = [peer for peer, state in status.peers.items() if state == "up"]
    return QuorumCount.of(status.voters, [status.node, *up], status.liars)


ELECTION_TAKES_S = 10.0
"""A longer election is reported as a problem. With the default settings, elections are much faster."""
LEAST_AGAINST_LIARS = 4
"""The smallest cluster that tolerates one Byzantine node (3f + 1)."""
PLANNED = frozenset({REASONS["hours"], REASONS["repeated"], REFUSED})
"""Reasons for an intentional absence. They are displayed, but not reported as problems."""

_TOLD = (REASONS["stopped"], REASONS["disk"])
"""Reasons that a node announces when it shuts down."""
_STATES = {"waiting": "is waiting for the next round", "training": "is training", "finished": "has finished training"}
_JUDGING = {**_STATES, "training": "is evaluating", "finished": "has finished evaluating"}
_GUARD = "Byzantine fault tolerance is off. To enable it, run: p2pfl-node member guard"


def reason(status: Status, node: NodeName) -> str:
    """Return the reason for a site's unplanned absence, or "" if it participates or is absent on purpose."""
    site = status.sites.get(node)
    why = site.reason or "reason unknown" if site is not None and site.state == "missing" else ""
    if node in down(status):
        return why if why in _TOLD else REASONS["down"]
    return "" if why in PLANNED else why


def down(status: Status) -> set[NodeName]:
    """Return the peers that are down. Empty on a non-member, which receives no heartbeats."""
    return set() if not status.is_member else {peer for peer, state in status.peers.items() if state == "down"}


def has_majority(status: Status) -> bool:
    """Return whether this node is a member and enough voters, including itself, are up to elect a leader."""
    return status.is_member and votes(status).spare >= 0


def spare_sites(status: Status) -> float:
    """Return how many more sites a round can lose. If negative, the number of sites that it is waiting for."""
    needs = next((study.needs for study in status.studies if study.state == "training"), None)
    return math.inf if needs is None else len(set(status.voters) - _absent(status)) - needs


def _absent(status: Status) -> set[NodeName]:
    """Return the members that do not participate, for any reason."""
    return down(status) | {node for node, site in status.sites.items() if site.state == "missing"}


def _missing(status: Status) -> set[NodeName]:
    """Return the members whose absence is unplanned, including those that are down."""
    return {node for node in {*status.peers, *status.sites} if status.is_member and reason(status, node)}


def verdict(status: Status, problems: Sequence[ProblemView]) -> str:
    """Summarize the cluster's health in one short sentence."""
    if not status.is_member:
        return "Not participating."
    if status.leader is None:
        is_electing = has_majority(status) and status.leader_since_s <= ELECTION_TAKES_S
        return "Election in progress." if is_electing else f"{_work(status).capitalize()} has stopped."
    if missing := sorted(_missing(status)):
        return _absentees(status, missing)
    if problems:
        return "1 problem needs attention." if len(problems) == 1 else f"{len(problems)} problems need attention."
    nothing = idle(status)
    return "Cluster is healthy." if nothing is None else nothing[0]


def _absentees(status: Status, missing: Sequence[NodeName]) -> str:
    few = len(missing) <= 2
    if spare_sites(status) < 0:
        return f"Training is waiting for {listed(missing) if few else f'{len(missing)} sites'}."
    return f"{listed(missing) if few else f'{len(missing)} sites'} {'is' if len(missing) == 1 else 'are'} missing."


def nodes(status: Status) -> dict[NodeName, NodeView]:
    """Return a view of every node, with its state and its last reported host information."""
    names = sorted({status.node, *status.peers, *status.sites})
    return {node: replace(status.nodes.get(node, NodeView()), **_how(status, node)) for node in names}


def _how(status: Status, node: NodeName) -> dict[str, str]:
    if not status.is_member:
        return {"state": "waiting", "text": "is not a member" if node == status.node else "is not connected"}
    if node in strangers(status):
        return {"state": "missing", "text": f"is missing: its cluster name is {status.nodes[node].cluster}"}
    if why := reason(status, node):
        return {"state": "missing", "text": "is down" if why == REASONS["down"] else f"is missing: {why}"}
    return _at_work(status, node)


def _at_work(status: Status, node: NodeName) -> dict[str, str]:
    site = status.sites.get(node)
    if node not in status.voters:
        return {"state": "waiting", "text": "is joining and catching up"}
    if site is None:
        return {"state": "waiting", "text": "is up"}
    if site.state == "waiting" and idle(status) is not None:
        return {"state": "waiting", "text": "is idle"}
    if site.state == "missing":
        return {"state": "resting", "text": f"is inactive: {site.reason}"}
    is_judging = any(study.state == "training" and study.is_ending for study in status.studies)
    return {"state": site.state, "text": (_JUDGING if is_judging else _STATES)[site.state]}


def must_be_zero(status: Status, problems: Sequence[ProblemView]) -> dict[str, int]:
    """Count nodes that are down, missing sites and other problems."""
    nodes_down = len(down(status))
    sites = len(_missing(status)) - nodes_down
    others = sum(not problem.kind.startswith("site-") for problem in problems)
    return {
        f"{_s('node', nodes_down)} down": nodes_down,
        f"{_s('site', sites)} missing": sites,
        _s("other problem", others): others,
    }


def _s(noun: str, count: int) -> str:
    return noun if count == 1 else f"{noun}s"


def _work(status: Status) -> str:
    return "training" if idle(status) is None else "the cluster"


def _trust(status: Status) -> Iterator[str]:
    """Yield sentences about the cluster's Byzantine fault tolerance."""
    count = len(status.voters)
    if not status.is_member or count == 1:
        return
    if status.engine != "p2pfl":
        yield f"No Byzantine fault tolerance: the {status.engine} engine does not support it."
    elif status.protocol < PROTOCOL:
        yield (
            "The upgrade is not finalized, so a leader can add nodes and roll back without a signed request. Once all "
            "members run this version, run: p2pfl-node member finalize"
        )
        if not status.liars and count >= LEAST_AGAINST_LIARS:
            yield _GUARD
    elif status.liars:
        yield f"Byzantine fault tolerance: tolerates {status.liars} Byzantine {_s('node', status.liars)}."
    elif count < LEAST_AGAINST_LIARS:
        yield f"No Byzantine fault tolerance: this cluster has {count} nodes and needs at least {LEAST_AGAINST_LIARS}."
    else:
        yield _GUARD


def outlook(status: Status) -> Iterator[str]:
    """Yield sentences about the remaining fault tolerance and this node's certificate expiry."""
    count, sites, work = votes(status), spare_sites(status), _work(status)
    spare = count.spare
    if not status.is_member:
        yield "The cluster runs without this node."
    elif spare < 0:
        yield f"{work.capitalize()} resumes automatically once {count.needed} of {count.members} nodes are up."
    elif count.members == 1:
        yield f"This cluster has one node. If it fails, {work} stops."
    elif sites < 0:
        absent, needed = sorted(_absent(status)), int(-sites)
        which = any_of(absent, needed) if absent else f"{needed} more {_s('site', needed)}"
        yield f"Training resumes automatically once {which} can participate."
    elif sites == 0 < spare:
        yield "If one more site fails, training waits for it."
    elif spare > 1:
        more = "1 more node failure" if sites == 1 else f"{min(spare, sites)} more node failures"
        yield f"{work.capitalize()} tolerates {more}."
    elif spare == 1:
        yield f"{work.capitalize()} tolerates 1 more node failure. A second one stops the cluster."
    else:
        yield f"One more failure stops the cluster: {listed(sorted(set(status.voters) - down(status)), 'or')}."
    yield from _trust(status)
    left = status.certificate.expires_in_days
    if left >= CERTIFICATE_WARNS_DAYS:
        yield f"The certificate of {status.node} {ends(left)}."
