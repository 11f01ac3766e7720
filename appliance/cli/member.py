"""``p2pfl-node member``: lists and changes the membership of a running cluster."""

import time
from pathlib import Path

import click
import msgspec

from appliance.cli.disclosure import warn_of_second_sum
from appliance.cli.options import config_option
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.quorum import quorum
from appliance.common.settings import Host, Member
from appliance.config.config import load
from appliance.operator.client import NodeApi
from appliance.operator.views import MembersView, Status
from appliance.protocol.operator_requests import AddMember, EnableBft, Finalize, RemoveMember

CATCH_UP_TIMEOUT_S = 60.0
REMOVE_TIMEOUT_S = 15.0
REMOVE_WAIT_TIMEOUT_S = 600.0
"""Default timeout of ``remove --wait``. It is long because operators at other sites may have to run the command too."""
POLL_INTERVAL_S = 0.2
PORT = click.IntRange(1, 65535)


def _validate_host(_: click.Context, __: click.Parameter, host: str) -> str:
    try:
        return msgspec.convert(host, Host)
    except msgspec.ValidationError:
        raise click.BadParameter("must be an IP address or a hostname") from None


@click.group()
def member() -> None:
    """Manage cluster membership."""


@member.command(name="list", short_help="List the members and their addresses.")
@config_option
def list_(file: Path) -> None:
    """List the members with their addresses, and whether each votes or is still catching up."""
    members = NodeApi(load(file).state).members()
    for name, address in members.voters.items():
        click.echo(_format_member(name, address, "votes"))
    for name, address in members.learners.items():
        click.echo(_format_member(name, address, "is catching up"))


def _format_member(name: NodeName, address: Member, state: str) -> str:
    return f"{name:15} {address.host}  port {address.mesh_port}  {state}"


@member.command()
@config_option
@click.argument("node")
@click.option("--host", required=True, callback=_validate_host, help="Address at which the other nodes reach NODE.")
@click.option("--mesh-port", type=PORT, default=7000, show_default=True, help="TCP port for node-to-node traffic.")
@click.option("--consensus-port", type=PORT, default=7001, show_default=True, help="Used only by the raftos engine.")
def add(file: Path, node: NodeName, host: str, mesh_port: int, consensus_port: int) -> None:
    """Add NODE to the cluster and wait until it is a voter. Start it first, with cluster.join = true."""
    api = NodeApi(load(file).state)
    api.submit_request(AddMember(node, host, mesh_port, consensus_port))
    click.echo(f"{node} was added as a learner; it becomes a voter once it has caught up")
    deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
    while time.monotonic() < deadline:
        if node in api.members().voters:
            click.echo(f"{node} is now a voter")
            return
        time.sleep(POLL_INTERVAL_S)
    raise OperatorError(
        f"{node} is not a voter after {CATCH_UP_TIMEOUT_S:.0f} s: "
        f"{_explain_not_caught_up(api.status(), node)}. It becomes one as "
        f"soon as it has caught up; to cancel, run: p2pfl-node member remove {node}"
    )


def _explain_not_caught_up(status: Status, node: NodeName) -> str:
    """Explain why a learner has not caught up, based on the local node's status."""
    if status.peers.get(node) == "up":
        return (
            "it is reachable but has not caught up; if this persists, compare cluster.members in its node.toml with "
            "p2pfl-node member list: it must list exactly these nodes and itself"
        )
    mesh_error = status.network.unreachable.get(node)
    return (
        f"it does not respond{f' (mesh: {mesh_error})' if mesh_error else ''}; "
        "check that it is running at this address, with "
        "cluster.join = true and a certificate for this cluster"
    )


@member.command(short_help="Remove a node from the cluster.")
@config_option
@click.argument("node")
@click.option("--take-back", is_flag=True, help="Withdraw this site's request to remove NODE.")
@click.option("--wait", is_flag=True, help="Wait for the other sites' requests. Exit with 0 only once NODE is removed.")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help=f"Timeout for --wait.  [default: {REMOVE_WAIT_TIMEOUT_S:.0f}]",
)
def remove(file: Path, node: NodeName, take_back: bool, wait: bool, timeout: float | None) -> None:
    """Remove NODE, which may be the leader, and wait until the change is committed.

    In BFT mode, one site cannot remove another on its own. The command then reports how many more sites must request
    the removal, and exits with 0 while NODE is still a member. Use --wait before you stop NODE or erase its state
    directory.
    """
    if wait and take_back:
        raise click.UsageError("--wait and --take-back are mutually exclusive")
    if timeout is not None and not wait:
        raise click.UsageError("--timeout needs --wait")
    api = NodeApi(load(file).state)
    if not take_back:
        warn_of_second_sum(api, node)
    api.submit_request(RemoveMember(node, wanted=not take_back))
    if take_back:
        click.echo(f"withdrew this site's request to remove {node}")
        return
    members = api.members()
    requesters, missing = _removal_requests(members, node)
    if missing:
        click.echo(
            f"{format_names(requesters)} requested the removal of {node}; {missing} more must request it: run "
            "the same command on another node"
        )
        if not wait:
            return
    default_s = REMOVE_WAIT_TIMEOUT_S if wait else REMOVE_TIMEOUT_S
    timeout_s = default_s if timeout is None else timeout
    deadline = time.monotonic() + timeout_s
    while node in members.voters or node in members.learners:
        if time.monotonic() >= deadline:
            raise OperatorError(
                f"{node} was not removed within {timeout_s:.0f} s: {_explain_not_removed(members, node)}"
            )
        time.sleep(POLL_INTERVAL_S)
        members = api.members()
    click.echo(f"{node} is not a member any more; stop it")


def _removal_requests(members: MembersView, node: NodeName) -> tuple[list[NodeName], int]:
    """Return the voters that have requested a node's removal, and the number of requests still needed."""
    requesters = sorted(members.voters.keys() & set(members.removals.get(node, [])))
    if node not in members.voters or node in requesters:
        return requesters, 0
    return requesters, max(0, members.askers_needed - len(requesters))


def _explain_not_removed(members: MembersView, node: NodeName) -> str:
    requesters, missing = _removal_requests(members, node)
    if not missing:
        return "too few members have agreed; see p2pfl-node status"
    others = sorted(members.voters.keys() - {node, *requesters})
    return (
        "it is still a member, so keep it and its state directory. "
        f"{missing} more of {format_names(others)} must request "
        f"the removal, or {node} itself: p2pfl-node member remove {node} --wait"
    )


@member.command()
@config_option
def finalize(file: Path) -> None:
    """Activate this release's protocol after all members are upgraded. This is irreversible.

    Run it once, on any node. All members must be up, because each one signs the change. Afterwards no member can be
    downgraded to an earlier release.
    """
    api = NodeApi(load(file).state)
    api.submit_request(Finalize())
    click.echo(f"the cluster uses protocol {api.status().protocol}")


@member.command()
@config_option
def guard(file: Path) -> None:
    """Enable Byzantine fault tolerance (BFT mode). This is irreversible.

    Clusters created by version 0.1 need this once. The quorum becomes larger, so fewer members may be down.
    """
    api = NodeApi(load(file).state)
    api.submit_request(EnableBft())
    status = api.status()
    members, max_byzantine = len(status.voters), status.liars
    spare = members - quorum(members, max_byzantine)
    click.echo(
        f"BFT mode: {max_byzantine} of {members} members may be Byzantine, and {spare} may be down at the same time"
    )


@member.command(short_help="Form a new cluster after a permanent loss of quorum.")
@config_option
@click.option("--yes", is_flag=True, help="Perform the recovery. Without it, this is a dry run.")
def recover(file: Path, yes: bool) -> None:
    """Start a new cluster from this stopped node's state, after a permanent loss of quorum.

    Without --yes, only print the node's log position and models, so that you can choose the most up-to-date node.
    """
    from appliance.node.disaster_recovery import open_for_recovery  # noqa: PLC0415 - slow import that only this command needs

    config = load(file)
    with open_for_recovery(config) as pending:
        recovered, node_name = pending.recoverable, config.node
        term, index = recovered.end
        click.echo(f"{node_name} has the log up to term {term}, entry {index}")
        for name, study in recovered.studies.by_name.items():
            head = study.lineage.head
            click.echo(f"  {name}: {'no model yet' if head is None else f'version {head.version}'}")
        others = sorted(recovered.members.voters.keys() - {node_name})
        if not yes:
            click.echo(_RECOVER_DRY_RUN_TEXT.format(me=node_name, others=format_names(others) or "no other node"))
            return
        backup_dir = pending.force_new_cluster()
    click.echo(_RECOVER_DONE_TEXT.format(me=node_name, former=backup_dir))


_RECOVER_DRY_RUN_TEXT = """
Nothing was changed. The cluster's other members are {others}. If enough of them can be restarted to elect a leader,
restart them instead: you do not need a new cluster.

Otherwise run this command on each surviving node and compare the first lines. The most up-to-date node has the highest
term or, within the same term, the highest entry. On that node only, run: p2pfl-node member recover --yes

A node that is presumed lost but comes back would continue as a member of the old cluster. Revoke the certificates of
all lost nodes, or erase their state directories before they come back."""

_RECOVER_DONE_TEXT = """
{me} is now the only member of a new cluster with the state shown above. The replaced files are in
{former}.

Start {me}. Then add the other surviving nodes, as docs/operate.md describes for a permanent loss of quorum."""
