"""``p2pfl-node member``: shows the members of the running cluster, and changes them."""

import time
from pathlib import Path

import click
import msgspec

from appliance.cli.options import config_option
from appliance.common.absence import listed
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.quorum import quorum
from appliance.common.settings import Host, Member
from appliance.config.config import load
from appliance.operator.client import NodeApi
from appliance.operator.views import MembersView, Status
from appliance.protocol.requests import AddMember, EnableBft, Finalize, RemoveMember

CAUGHT_UP_WITHIN_S = 60.0
REMOVED_WITHIN_S = 15.0
WAIT_S = 600.0
"""The default limit of ``remove --wait``: people at other sites may still have to type the command."""
POLL_S = 0.2
PORT = click.IntRange(1, 65535)


def _check_host(_: click.Context, __: click.Parameter, host: str) -> str:
    try:
        return msgspec.convert(host, Host)
    except msgspec.ValidationError:
        raise click.BadParameter("must be an IP address or a host's name") from None


@click.group()
def member() -> None:
    """The nodes of the cluster: list, add, remove."""


@member.command(name="list")
@config_option
def list_(file: Path) -> None:
    """List the nodes, where each is reached, and which don't vote yet."""
    members = NodeApi(load(file).state).members()
    for name, place in members.voters.items():
        click.echo(_line(name, place, "votes"))
    for name, place in members.learners.items():
        click.echo(_line(name, place, "is catching up"))


def _line(name: NodeName, place: Member, state: str) -> str:
    return f"{name:15} {place.host}  port {place.mesh_port}  {state}"


@member.command()
@config_option
@click.argument("node")
@click.option("--host", required=True, callback=_check_host, help="Where the other nodes reach it.")
@click.option("--mesh-port", type=PORT, default=7000, show_default=True, help="Its TCP port for models and rounds.")
@click.option("--consensus-port", type=PORT, default=7001, show_default=True, help="Only the engine raftos uses it.")
def add(file: Path, node: NodeName, host: str, mesh_port: int, consensus_port: int) -> None:
    """Let NODE join, and wait until it votes. Start it before, with cluster.join = true."""
    api = NodeApi(load(file).state)
    api.ask(AddMember(node, host, mesh_port, consensus_port))
    click.echo(f"{node} is sent all that is committed; it votes once it has caught up")
    end = time.monotonic() + CAUGHT_UP_WITHIN_S
    while time.monotonic() < end:
        if node in api.members().voters:
            click.echo(f"{node} votes")
            return
        time.sleep(POLL_S)
    raise OperatorError(
        f"{node} does not vote after {CAUGHT_UP_WITHIN_S:.0f} s: {_missing(api.status(), node)}. It will vote as soon "
        f"as it has caught up; or take it back: p2pfl-node member remove {node}"
    )


def _missing(status: Status, node: NodeName) -> str:
    """Return why a node has not caught up yet, from the status of the node that was asked."""
    if status.peers.get(node) == "up":
        return (
            "it answers, and has not caught up yet; if this lasts, compare cluster.members in its node.toml with "
            "p2pfl-node member list: it must name these nodes, itself, and no other"
        )
    mesh = status.network.unreachable.get(node)
    return (
        f"it does not answer{f' (mesh: {mesh})' if mesh else ''}; does it run at this address, with "
        "cluster.join = true and a certificate of this cluster"
    )


@member.command()
@config_option
@click.argument("node")
@click.option("--take-back", is_flag=True, help="This site has asked for it, and wants NODE to stay now.")
@click.option("--wait", is_flag=True, help="Also wait for the other sites to ask. Exit with 0 only when NODE is gone.")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help=f"How long --wait waits.  [default: {WAIT_S:.0f}]",
)
def remove(file: Path, node: NodeName, take_back: bool, wait: bool, timeout: float | None) -> None:
    """Let NODE leave, and wait until that is committed. It may be the leader itself.

    If members may lie, no site can remove another one alone: then this says how many more must ask, and exits with 0
    while NODE is still a member. Use --wait before you stop NODE or empty its state folder.
    """
    if wait and take_back:
        raise click.UsageError("--wait and --take-back exclude each other")
    if timeout is not None and not wait:
        raise click.UsageError("--timeout needs --wait")
    api = NodeApi(load(file).state)
    api.ask(RemoveMember(node, wanted=not take_back))
    if take_back:
        click.echo(f"this site does not want {node} to leave")
        return
    members = api.members()
    asked, missing = _removal_requests(members, node)
    if missing:
        click.echo(
            f"{listed(asked)} {'wants' if len(asked) == 1 else 'want'} {node} to leave; {missing} more must ask: type "
            "the same command on another node"
        )
        if not wait:
            return
    default_s = WAIT_S if wait else REMOVED_WITHIN_S
    limit_s = default_s if timeout is None else timeout
    end = time.monotonic() + limit_s
    while node in members.voters or node in members.learners:
        if time.monotonic() >= end:
            raise OperatorError(f"{node} is not removed after {limit_s:.0f} s: {_why_not_removed(members, node)}")
        time.sleep(POLL_S)
        members = api.members()
    click.echo(f"{node} is not a member any more; stop it")


def _removal_requests(members: MembersView, node: NodeName) -> tuple[list[NodeName], int]:
    """Return the voters that have requested a node's removal, and how many more must."""
    asked = sorted(members.voters.keys() & set(members.removals.get(node, [])))
    if node not in members.voters or node in asked:
        return asked, 0
    return asked, max(0, members.askers_needed - len(asked))


def _why_not_removed(members: MembersView, node: NodeName) -> str:
    asked, missing = _removal_requests(members, node)
    if not missing:
        return "too few members have agreed; see p2pfl-node status"
    others = sorted(members.voters.keys() - {node, *asked})
    return (
        f"it is still a member, so keep it and its state folder. {missing} more of {listed(others)} must ask, or "
        f"{node} itself: p2pfl-node member remove {node} --wait"
    )


@member.command()
@config_option
def finalize(file: Path) -> None:
    """Begin this release's rules, after all members are upgraded. This is irreversible.

    Type it once, on any node. All members must be up, because each one signs. Afterwards no member can go back to an
    earlier release.
    """
    api = NodeApi(load(file).state)
    api.ask(Finalize())
    click.echo(f"the cluster uses protocol {api.status().protocol}")


@member.command()
@config_option
def guard(file: Path) -> None:
    """Let the cluster withstand members that lie; for ever.

    Clusters that version 0.1 began need this once. More members must agree from then on, so fewer may be down.
    """
    api = NodeApi(load(file).state)
    api.ask(EnableBft())
    status = api.status()
    members, liars = len(status.voters), status.liars
    spare = members - quorum(members, liars)
    click.echo(f"{liars} of {members} members may lie, and {spare} may be down at the same time")


@member.command()
@config_option
@click.option("--yes", is_flag=True, help="Do it. Without this, nothing is changed.")
def recover(file: Path, yes: bool) -> None:
    """Begin a new cluster with what this stopped node knows, if too few nodes are left for good.

    Without --yes this only says what the node knows, so that you can choose the one that knows most.
    """
    from appliance.node.recovery import recovery  # noqa: PLC0415 - takes half a second, and no other command needs it

    config = load(file)
    with recovery(config) as found:
        known, me = found.known, config.node
        term, index = known.end
        click.echo(f"{me} knows all up to term {term}, entry {index}")
        for name, study in known.studies.by_name.items():
            head = study.lineage.head
            click.echo(f"  {name}: {'no model yet' if head is None else f'version {head.version}'}")
        others = sorted(known.members.voters.keys() - {me})
        if not yes:
            click.echo(_BEFORE.format(me=me, others=listed(others) or "no other node"))
            return
        former = found.begin()
    click.echo(_AFTER.format(me=me, former=former))


_BEFORE = """
Nothing is changed. The cluster's other members are {others}. If enough of them can come back to elect a leader, start
them: you need no new cluster.

Else type this on each node that is left, and compare the first lines. The highest term knows most; in the same term,
the highest entry does. On that node, and on no other one, type: p2pfl-node member recover --yes

A node that only seems to be lost would go on as a member of the old cluster. So revoke the certificates of all lost
nodes, or empty their state folders before they come back."""

_AFTER = """
{me} is now the only member of a new cluster, which has all of this. What it replaced is in
{former}.

Start {me}. Then let in the others that are left, as docs/operate.md says ("If too few nodes are left for good")."""
