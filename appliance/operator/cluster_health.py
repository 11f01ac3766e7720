"""The state of the cluster in one sentence, the state of each node, and what breaks next."""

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

# Counts how many nodes are up, and how many an election needs. No other module counts them.


class QuorumCount(NamedTuple):
    """Numbers of voting nodes. A new node votes once it has caught up."""

    up: int
    needed: int
    members: int

    @classmethod
    def of(cls, voters: Collection[NodeName], up: Collection[NodeName], liars: int = 0) -> Self:
        """Count those of ``voters`` that are up. ``liars``: how many of them may lie."""
        return cls(len(set(up).intersection(voters)), quorum(len(voters), liars), len(voters))

    @property
    def spare(self) -> int:
        """How many more may fail; if negative, how many must come back."""
        return self.up - self.needed


def votes(status: Status) -> QuorumCount:
    """Count the votes from a node's status."""
    up = [peer for peer, state in status.peers.items() if state == "up"]
    return QuorumCount.of(status.voters, [status.node, *up], status.liars)


ELECTION_TAKES_S = 10.0
"""With the default settings, elections are much faster."""
LEAST_AGAINST_LIARS = 4
"""The fewest members with which a cluster withstands one that lies."""
PLANNED = frozenset({REASONS["hours"], REASONS["repeated"], REFUSED})
"""Reasons for being missing that are intended. They are shown, but not as problems."""

_TOLD = (REASONS["stopped"], REASONS["disk"])
"""Reasons that a node gives when it ends."""
_STATES = {"waiting": "waits for the next round", "training": "is training", "finished": "has finished training"}
_JUDGING = {**_STATES, "training": "judges the model", "finished": "has judged the model"}
_GUARD = "A member that lies can take it over. To prevent that, type: p2pfl-node member guard"


def reason(status: Status, node: NodeName) -> str:
    """Return why a site does not contribute though it should; empty if it does, or needn't."""
    site = status.sites.get(node)
    why = site.reason or "nobody knows why" if site is not None and site.state == "missing" else ""
    if node in down(status):
        return why if why in _TOLD else REASONS["down"]
    return "" if why in PLANNED else why


def down(status: Status) -> set[NodeName]:
    """Return the nodes that this node doesn't hear; none if it isn't a member: then nobody talks to it."""
    return set() if not status.is_member else {peer for peer, state in status.peers.items() if state == "down"}


def has_majority(status: Status) -> bool:
    """Tell whether enough nodes are up for an election, including this node."""
    return status.is_member and votes(status).spare >= 0


def spare_sites(status: Status) -> float:
    """Return how many more sites a round can do without; if negative, how many it waits for."""
    needs = next((study.needs for study in status.studies if study.state == "training"), None)
    return math.inf if needs is None else len(set(status.voters) - _absent(status)) - needs


def _absent(status: Status) -> set[NodeName]:
    """Return the members that don't contribute, for whatever reason."""
    return down(status) | {node for node, site in status.sites.items() if site.state == "missing"}


def _missing(status: Status) -> set[NodeName]:
    """Return the members that do not contribute though they should, including those that are down."""
    return {node for node in {*status.peers, *status.sites} if status.is_member and reason(status, node)}


def verdict(status: Status, problems: Sequence[ProblemView]) -> str:
    """Say in a few words whether the cluster learns."""
    if not status.is_member:
        return "It is not a member."
    if status.leader is None:
        is_electing = has_majority(status) and status.leader_since_s <= ELECTION_TAKES_S
        return "An election is under way." if is_electing else f"{_work(status).capitalize()} has stopped."
    if missing := sorted(_missing(status)):
        return _absentees(status, missing)
    if problems:
        return "One thing needs you." if len(problems) == 1 else f"{len(problems)} things need you."
    nothing = idle(status)
    return "All is well." if nothing is None else nothing[0]


def _absentees(status: Status, missing: Sequence[NodeName]) -> str:
    few = len(missing) <= 2
    if spare_sites(status) < 0:
        return f"Training waits for {listed(missing) if few else f'{len(missing)} sites'}."
    return f"{listed(missing) if few else f'{len(missing)} sites'} {'is' if len(missing) == 1 else 'are'} missing."


def nodes(status: Status) -> dict[NodeName, NodeView]:
    """Return all nodes with their state and what is known about their machines."""
    names = sorted({status.node, *status.peers, *status.sites})
    return {node: replace(status.nodes.get(node, NodeView()), **_how(status, node)) for node in names}


def _how(status: Status, node: NodeName) -> dict[str, str]:
    if not status.is_member:
        return {"state": "waiting", "text": "is not a member" if node == status.node else "is not heard"}
    if node in strangers(status):
        return {"state": "missing", "text": f"is missing: it calls the cluster {status.nodes[node].cluster}"}
    if why := reason(status, node):
        return {"state": "missing", "text": "is down" if why == REASONS["down"] else f"is missing: {why}"}
    return _at_work(status, node)


def _at_work(status: Status, node: NodeName) -> dict[str, str]:
    site = status.sites.get(node)
    if node not in status.voters:
        return {"state": "waiting", "text": "is new, and catches up"}
    if site is None:
        return {"state": "waiting", "text": "is up"}
    if site.state == "waiting" and idle(status) is not None:
        return {"state": "waiting", "text": "has nothing to train"}
    if site.state == "missing":
        return {"state": "resting", "text": f"rests: {site.reason}"}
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
    """Yield whether members that lie can do harm."""
    count = len(status.voters)
    if not status.is_member or count == 1:
        return
    if status.engine != "p2pfl":
        yield f"A member that lies can take it over, and the engine {status.engine} does not prevent that."
    elif status.protocol < PROTOCOL:
        yield (
            "The upgrade is not finalized, so a leader can add nodes and roll back without a signed request. Once all "
            "members run this version, type: p2pfl-node member finalize"
        )
        if not status.liars and count >= LEAST_AGAINST_LIARS:
            yield _GUARD
    elif status.liars:
        yield f"{'One member' if status.liars == 1 else f'{status.liars} members'} may lie without harm to the others."
    elif count < LEAST_AGAINST_LIARS:
        yield f"A member that lies can take it over. That takes at least {LEAST_AGAINST_LIARS} members to prevent."
    else:
        yield _GUARD


def outlook(status: Status) -> Iterator[str]:
    """Yield sentences about what breaks next."""
    count, sites, work = votes(status), spare_sites(status), _work(status)
    spare = count.spare
    if not status.is_member:
        yield "The members go on without it."
    elif spare < 0:
        yield f"{work.capitalize()} goes on by itself as soon as {count.needed} of {count.members} nodes are up."
    elif count.members == 1:
        yield f"This cluster has one node. If it fails, {work} stops."
    elif sites < 0:
        absent, needed = sorted(_absent(status)), int(-sites)
        which = any_of(absent, needed) if absent else f"{needed} more {_s('site', needed)}"
        yield f"Training goes on by itself as soon as {which} can take part."
    elif sites == 0 < spare:
        yield "If one more site fails, training waits for it."
    elif spare > 1:
        more = "One more node" if sites == 1 else f"{min(spare, sites)} more nodes"
        yield f"{more} may fail, and {work} goes on."
    elif spare == 1:
        yield f"One more node may fail, and {work} goes on. A second failure stops the cluster."
    else:
        yield f"One more failure stops the cluster: {listed(sorted(set(status.voters) - down(status)), 'or')}."
    yield from _trust(status)
    left = status.certificate.expires_in_days
    if left >= CERTIFICATE_WARNS_DAYS:
        yield f"The certificate of {status.node} {ends(left)}."
