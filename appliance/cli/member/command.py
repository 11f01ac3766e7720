"""``p2pfl-node member``: founds a cluster, and lists and changes its membership."""

import textwrap
from pathlib import Path

import click

from appliance.cli.shared.help_layout import Group, Section
from appliance.cli.shared.lazy_commands import LazyCommands
from appliance.cli.shared.member_options import echo_wrapped
from appliance.cli.shared.options import config_option
from appliance.common.ids import NodeName
from appliance.common.quorum import quorum
from appliance.config.config import load
from appliance.node.status.formatting import format_member_change, format_member_request
from appliance.protocol.operator_requests import EnableBft, Finalize
from appliance.protocol.settings import Member
from appliance.sdk.client import NodeApi
from appliance.sdk.views.members import MembersView


@click.group(
    cls=Group,
    commands=LazyCommands(
        {
            "create": "member.create:create",
            "found": "member.founding:found",
            "join": "member.founding:join",
            "export": "member.founding:export",
            "add": "member.changes:add",
            "remove": "member.changes:remove",
            "update": "member.changes:update",
            "recover": "member.recover:recover",
        }
    ),
    sections=[
        Section(title="Found a cluster, in this order", names=["create", "found", "join"]),
        Section(title="See and change the members", names=["list", "add", "export", "update", "remove"]),
        Section(title="Upgrade or repair a cluster", names=["finalize", "recover", "guard"]),
    ],
)
def member() -> None:
    """Found a cluster, and manage its membership.

    To found one, each organization runs create, one of them runs found, and each runs join.
    """


@member.command(
    name="list",
    short_help="List the members, pending requests and past changes.",
    examples={"See the members, and the requests that wait for other sites": "p2pfl-node member list"},
)
@config_option
def list_(file: Path) -> None:
    """List the members with their addresses, and the pending and past membership changes with who asked for them."""
    members = NodeApi(load(file).state).members()
    for state, group in (("votes", members.voters), ("is catching up", members.learners)):
        for name, address in group.items():
            click.echo(_format_member(name, address, state))
            if name in members.fingerprints:
                click.echo(f"{'':15} {members.fingerprints[name]}")

    if members.cluster_fingerprint:
        click.echo(f"\nCluster fingerprint: {members.cluster_fingerprint}")

    # With a shared CA, standard output has nothing but the members, because scripts parse it.
    has_shared_ca = not members.fingerprints
    _echo_changes(members, err=has_shared_ca)


def _echo_changes(members: MembersView, *, err: bool) -> None:
    if members.requests:
        click.echo("\nPending requests", err=err)
    for request in members.requests:
        text, *details = format_member_request(request)
        echo_wrapped(text, "  ", err=err)
        for line in details:
            click.echo(f"    {line}", err=err)

    if members.changes:
        click.echo("\nPast changes", err=err)
    for change in members.changes:
        text = textwrap.fill(format_member_change(change), width=79, initial_indent="  ", subsequent_indent="    ")
        click.echo(text, err=err)

    if members.trust_notice:
        click.echo(err=err)
        echo_wrapped(members.trust_notice, err=err)


def _format_member(name: NodeName, address: Member, state: str) -> str:
    if address.is_outbound_only:
        return f"{name:15} outbound only  {state}"
    return f"{name:15} {address.host}  port {address.mesh_port}  {state}"


@member.command()
@config_option
def finalize(file: Path) -> None:
    """Commit the upgrade, although it ends the studies that status names. This is irreversible.

    If it ends no study, the leader commits the upgrade by itself. Run this once, on any node. All members must be up,
    because each one signs the change. Afterwards no member can be downgraded.
    """
    api = NodeApi(load(file).state)
    unfinished = {study.name for study in api.active_status().studies if study.state != "finished"}
    api.submit_request(Finalize())

    status = api.status()
    click.echo(f"the cluster uses protocol {status.protocol}")
    for study in status.studies:
        if study.name in unfinished and study.state == "finished":
            click.echo(f"{study.name}: {study.text}")


@member.command()
@config_option
def guard(file: Path) -> None:
    """Enable Byzantine fault tolerance (BFT mode). This is irreversible.

    Only a cluster that still uses majority quorums needs this, once. The quorum becomes larger, so fewer members may
    be down.
    """
    api = NodeApi(load(file).state)
    api.submit_request(EnableBft())

    status = api.active_status()
    members = len(status.voters)
    max_byzantine = status.liars
    spare = members - quorum(members, max_byzantine)
    click.echo(
        f"BFT mode: {max_byzantine} of {members} members may be Byzantine, and {spare} may be down at the same time"
    )
