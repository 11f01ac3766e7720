"""``p2pfl-node member add``, ``remove`` and ``update``: requests to change a running cluster's membership."""

import time
from pathlib import Path

import click
import msgspec

from appliance.cli.shared.disclosure import warn_of_second_sum
from appliance.cli.shared.help_layout import Command, Section
from appliance.cli.shared.member_options import (
    PORT,
    confirm_fingerprint,
    echo_members,
    echo_step,
    echo_wrapped,
    fingerprint_option,
    format_address,
    host_option,
    outbound_host,
    outbound_option,
    reporting_file_errors,
    validate_host,
)
from appliance.cli.shared.options import config_option, is_given
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.config.cluster_file import MemberFile, read_member_file
from appliance.config.config import Config, load
from appliance.config.toml import parse_toml, read_config_text
from appliance.node.membership.member_addresses import find_address_error
from appliance.node.membership.member_identity import MemberIdentity
from appliance.protocol.members import MemberRecord, member_fingerprint, parse_address
from appliance.protocol.operator_requests import AddMember, AdmitMember, RemoveMember, UpdateMember
from appliance.protocol.settings import Member, split_host_port
from appliance.sdk.client import NodeApi
from appliance.sdk.views.members import MemberRequestView, MembersView
from appliance.sdk.views.status import Status

CATCH_UP_TIMEOUT_S = 60.0
COMMIT_TIMEOUT_S = 15.0
WAIT_TIMEOUT_S = 600.0
"""Default timeout of ``--wait``. It is long because operators at other sites may have to run the command too."""
POLL_INTERVAL_S = 0.2

_timeout_option = click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help=f"Stop --wait after this many seconds.  [default: {WAIT_TIMEOUT_S:.0f}]",
)


def _timeout_s(timeout: float | None, *, wait: bool, take_back: bool) -> float:
    if wait and take_back:
        raise click.UsageError("--wait and --take-back are mutually exclusive")
    if timeout is not None and not wait:
        raise click.UsageError("--timeout needs --wait")

    if timeout is not None:
        return timeout
    return WAIT_TIMEOUT_S if wait else COMMIT_TIMEOUT_S


@click.command(
    cls=Command,
    short_help="Add a member, or replace its trust anchor.",
    examples={
        "Ask to admit an organization, and wait for the other sites": "p2pfl-node member add fund.member.json --wait",
        "Add a node to a cluster with a shared CA": "p2pfl-node member add node4 --host 10.0.0.14",
    },
    sections=[
        Section(title="With a member file", names=["--fingerprint", "--replace", "--take-back", "--wait", "--timeout"]),
        Section(title="With a shared CA", names=["--host", "--mesh-port"]),
        Section(title="With the raftos engine", names=["--consensus-port"]),
    ],
)
@config_option
@click.argument("node", metavar="FILE_OR_NODE")
@click.option("--host", callback=validate_host, help="The address at which the other nodes reach NODE.")
@click.option("--mesh-port", type=PORT, default=7000, show_default=True, help="The TCP port for node-to-node traffic.")
@click.option(
    "--consensus-port",
    type=PORT,
    default=7001,
    show_default=True,
    help="The UDP port for consensus. Only the raftos engine uses it.",
)
@fingerprint_option
@click.option("--replace", is_flag=True, help="Replace the trust anchor of the existing member that FILE names.")
@click.option("--take-back", is_flag=True, help="Withdraw this site's request.")
@click.option("--wait", is_flag=True, help="Wait for the other sites' requests. Exit with 0 only once it is admitted.")
@_timeout_option
def add(
    *,
    file: Path,
    node: str,
    host: str | None,
    mesh_port: int,
    consensus_port: int,
    fingerprint: str | None,
    replace: bool,
    take_back: bool,
    wait: bool,
    timeout: float | None,
) -> None:
    """Ask to admit the organization whose member file is FILE. A majority of the members must ask.

    With a shared CA, give NODE and --host instead. That adds NODE and waits until it is a voter. Start it first, with
    cluster.join = true.
    """
    timeout_s = _timeout_s(timeout, wait=wait, take_back=take_back)

    if host is not None:
        has_member_file_option = any((fingerprint, replace, take_back, wait))
        if has_member_file_option or node.endswith(".member.json"):
            raise click.UsageError("--host is for a shared CA, and goes with a node's name and ports only")
        api = NodeApi(load(file).state)
        _add_with_shared_ca(api, AddMember(node=node, host=host, mesh_port=mesh_port, consensus_port=consensus_port))
        return

    _validate_member_file_usage(node, take_back=take_back)
    config = load(file)
    api = NodeApi(config.state)
    path = Path(node)
    if take_back:
        name = read_member_file(path).name if path.is_file() else node
        _withdraw(api, config.node, name)
        return

    member = read_member_file(path)
    is_submitted = _request_admission(api, member, fingerprint, replace=replace)
    if is_submitted:
        request = _find_request(api.members(), member)
        if request is not None and request.missing:
            options = ["--replace"] if replace else []
            echo_step(f"{request.text}, with the same file:", "member", "add", *options, path.name, is_local=False)
            if not wait:
                return
        _wait_for_admission(api, member, timeout_s)

    _echo_admitted(api, member.name, replace=replace)


def _validate_member_file_usage(node: str, *, take_back: bool) -> None:
    """Raise UsageError if the arguments of ``member add`` are those for a shared CA, although --host is missing."""
    usage = "give a member file, which has the address; or, with a shared CA, NODE and --host"
    if is_given("mesh_port") or is_given("consensus_port"):
        raise click.UsageError(usage)
    if take_back:
        return  # a name is enough

    is_file = node.endswith(".json") or Path(node).is_file()
    if not is_file:
        raise click.UsageError(usage)


def _echo_admitted(api: NodeApi, name: NodeName, *, replace: bool) -> None:
    if not replace and name in api.members().voters:
        click.echo(f"{name} is a voter")
        return

    if replace:
        outcome = "has its new trust anchor"
    else:
        outcome = "is admitted, and becomes a voter once its node has caught up"
    echo_step(f"{name} {outcome}. If it needs the cluster file, send it the result of:", "member", "export")


def _request_admission(api: NodeApi, member: MemberFile, fingerprint: str | None, *, replace: bool) -> bool:
    """Submit this site's request. Return False if the other members have admitted the file already."""
    members = api.members()
    name = member.name
    if members.fingerprints.get(name) == member.fingerprint:
        return False

    if members.voters and not members.fingerprints:
        raise OperatorError("this cluster has a shared CA: p2pfl-node member add NODE --host HOST")
    if name in members.fingerprints and not replace:
        raise OperatorError(
            f"{name} is already a member, with another fingerprint", remedy="to replace that, add --replace"
        )
    if replace and name not in members.fingerprints:
        raise OperatorError(f"{name} is not a member; leave out --replace")
    _check_address(members, name, parse_address(member.record.address))

    echo_members({name: member.record})
    for other in members.requests:
        is_other_file = other.fingerprint not in ("", member.fingerprint)
        if other.node == name and is_other_file:
            echo_wrapped(
                f"Warning: {format_names(other.by)} asked with another file, which counts separately.", err=True
            )
    question = f"Has {name} confirmed this fingerprint, by another channel than the file's?"
    confirm_fingerprint(member.fingerprint, fingerprint, question)

    try:
        api.submit_request(AdmitMember(node=name, record=member.record, replaces=replace))
    except OperatorError:
        # The other members may have admitted the file while the operator was confirming its fingerprint.
        is_admitted = api.members().fingerprints.get(name) == member.fingerprint
        if not is_admitted:
            raise
    return True


def _addresses(members: MembersView) -> dict[NodeName, Member]:
    """Return the addresses of the voters and the learners."""
    return {**members.voters, **members.learners}


def _check_address(members: MembersView, name: NodeName, address: Member) -> None:
    """Raise OperatorError if a member's address does not fit the addresses of the other members."""
    others = {node: member for node, member in _addresses(members).items() if node != name}
    problem = find_address_error({**others, name: address})
    if not problem:
        return

    # The other addresses may not fit each other either: this site may reach them through tunnels on loopback.
    listening = {node: member for node, member in others.items() if not member.is_outbound_only}
    if not find_address_error(listening):
        raise OperatorError(problem)


def _find_request(members: MembersView, member: MemberFile) -> MemberRequestView | None:
    for request in members.requests:
        if request.fingerprint == member.fingerprint:
            return request
    return None


def _wait_for_admission(api: NodeApi, member: MemberFile, timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    members = api.members()
    while members.fingerprints.get(member.name) != member.fingerprint:
        if time.monotonic() >= deadline:
            reason = _explain_not_admitted(members, member)
            raise OperatorError(f"{member.name} was not admitted within {timeout_s:.0f} s: {reason}")
        time.sleep(POLL_INTERVAL_S)
        members = api.members()


def _explain_not_admitted(members: MembersView, member: MemberFile) -> str:
    request = _find_request(members, member)
    if request is not None and request.missing:
        return f"{request.text}; the request remains"
    return "see p2pfl-node status"


def _withdraw(api: NodeApi, site: NodeName, name: str) -> None:
    admissions = [request for request in api.members().requests if request.fingerprint]
    has_asked = any(request.node == name and site in request.by for request in admissions)
    if not has_asked:
        raise OperatorError(f"this site has no pending request to admit {name}", remedy="see p2pfl-node member list")

    api.submit_request(AdmitMember(node=name, record=MemberRecord(address=""), wanted=False))
    click.echo(f"withdrew this site's request to admit {name}")


def _add_with_shared_ca(api: NodeApi, request: AddMember) -> None:
    node = request.node
    api.submit_request(request)
    click.echo(f"{node} was added as a learner; it becomes a voter once it has caught up")

    deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
    while time.monotonic() < deadline:
        if node in api.members().voters:
            click.echo(f"{node} is now a voter")
            return
        time.sleep(POLL_INTERVAL_S)

    reason = _explain_not_caught_up(api.active_status(), node)
    raise OperatorError(
        f"{node} is not a voter after {CATCH_UP_TIMEOUT_S:.0f} s: {reason}. It becomes one as soon as it has caught up",
        remedy=f"to cancel, run: p2pfl-node member remove {node}",
    )


def _explain_not_caught_up(status: Status, node: NodeName) -> str:
    """Explain why a learner has not caught up, based on the local node's status."""
    if status.peers.get(node) == "up":
        return (
            "it is reachable but has not caught up; if this persists, compare cluster.members in its node.toml with "
            "p2pfl-node member list: it must list exactly these nodes and itself"
        )

    mesh_error = status.network.unreachable.get(node)
    detail = f" (mesh: {mesh_error})" if mesh_error else ""
    return (
        f"it does not respond{detail}; check that it is running at this address, with "
        "cluster.join = true and a certificate for this cluster"
    )


@click.command(
    cls=Command,
    short_help="Remove a node from the cluster.",
    examples={"Ask to remove a member, and wait for the other sites": "p2pfl-node member remove fund --wait"},
)
@config_option
@click.argument("node")
@click.option("--take-back", is_flag=True, help="Withdraw this site's request to remove NODE.")
@click.option("--wait", is_flag=True, help="Wait for the other sites' requests. Exit with 0 only once NODE is removed.")
@_timeout_option
def remove(file: Path, node: NodeName, take_back: bool, wait: bool, timeout: float | None) -> None:
    """Remove NODE, which may be the leader, and wait until the change is committed.

    With own trust anchors, a majority must ask; with a shared CA, one more than the tolerated Byzantine members. A
    member can always leave. The command reports how many more sites must request the removal, and exits with 0 while
    NODE is still a member. Use --wait before you stop NODE or erase its state directory.
    """
    timeout_s = _timeout_s(timeout, wait=wait, take_back=take_back)
    api = NodeApi(load(file).state)
    if take_back:
        api.submit_request(RemoveMember(node=node, wanted=False))
        click.echo(f"withdrew this site's request to remove {node}")
        return

    warn_of_second_sum(api, node)
    api.submit_request(RemoveMember(node=node, wanted=True))

    members = api.members()
    requesters, missing = _removal_requests(members, node)
    if missing:
        click.echo(
            f"{format_names(requesters)} requested the removal of {node}; {missing} more must request it: run "
            "the same command on another node"
        )
        if not wait:
            return

    deadline = time.monotonic() + timeout_s
    while node in members.voters or node in members.learners:
        if time.monotonic() >= deadline:
            reason = _explain_not_removed(members, node)
            raise OperatorError(f"{node} was not removed within {timeout_s:.0f} s: {reason}")
        time.sleep(POLL_INTERVAL_S)
        members = api.members()
    click.echo(f"{node} is not a member any more; stop it")


def _removal_requests(members: MembersView, node: NodeName) -> tuple[list[NodeName], int]:
    """Return the voters that have requested a node's removal, and the number of requests still needed."""
    for request in members.requests:
        if request.kind == "remove" and request.node == node:
            return request.by, request.missing

    # A node that lists no requests still reports the pending removals.
    sites = set(members.removals.get(node, []))
    requesters = sorted(members.voters.keys() & sites)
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


@click.command(
    cls=Command,
    short_help="Change this member's address or consensus key.",
    examples={"Announce this node's new address": "p2pfl-node member update --host fl2.bank.example"},
)
@config_option
@host_option
@click.option("--mesh-port", type=PORT, help="The TCP port at which the other members reach this node.")
@outbound_option
@click.option("--new-key", is_flag=True, help="Replace the key that signs this member's votes, as after a theft.")
@reporting_file_errors()
def update(*, file: Path, host: str | None, mesh_port: int | None, outbound_only: bool, new_key: bool) -> None:
    """Change this member's own address or consensus key. No other member has to act."""
    if not any((host, mesh_port, outbound_only, new_key)):
        raise click.UsageError("give --host, --mesh-port, --outbound-only or --new-key")
    if outbound_only and (host or mesh_port):
        raise click.UsageError("--outbound-only excludes --host and --mesh-port")

    config = load(file)
    if outbound_only and _configured_listen(file) is not None:
        raise OperatorError(f"{file}: remove network.listen first; an outbound-only node does not listen")

    name = config.node
    identity = None
    if config.cluster.file is not None:
        identity = MemberIdentity(directory=config.cluster.file.parent, name=name)
        if new_key and not identity.consensus_key.exists():
            identity.add_key()  # the node can't start without the file
            raise OperatorError(
                f"{identity.consensus_key}: was missing", remedy="start the node, and run this command again"
            )

    members = NodeApi(config.state).members()
    _require_can_update(members, name, has_identity=identity is not None, new_key=new_key)
    old = _addresses(members)[name]
    new = _changed_address(name, old, host=host, mesh_port=mesh_port, outbound_only=outbound_only)
    _check_address(members, name, new)

    old_record = members.record or MemberRecord(address="")
    record = msgspec.structs.replace(old_record, address=new.address, accepts_shared_ca=False)
    if new_key and identity is not None:
        consensus_key = identity.add_key()
        record = msgspec.structs.replace(record, consensus_key=consensus_key)
    commit_own_record(config, record)

    click.echo(f"{name}  {format_address(new)}")
    if record.anchor is not None:
        click.echo(f"  fingerprint  {member_fingerprint(name, record)}")
    if new != old:
        echo_wrapped(_address_steps(file, config, new))


def _require_can_update(members: MembersView, name: NodeName, *, has_identity: bool, new_key: bool) -> None:
    if name not in _addresses(members):
        raise OperatorError(f"{name} is not a member of the cluster")

    has_shared_ca = members.record is None
    if has_shared_ca and has_identity:
        raise OperatorError(
            "the migration from the shared CA is pending", remedy="see p2pfl-node member list, and retry after it"
        )
    if has_shared_ca and new_key:
        raise OperatorError(
            "with a shared CA, the certificate's key signs the votes", remedy="replace it: p2pfl-node pki renew"
        )


def _changed_address(
    name: NodeName, old: Member, *, host: str | None, mesh_port: int | None, outbound_only: bool
) -> Member:
    """Return a member's address with the options of ``member update`` applied."""
    if old.is_outbound_only and mesh_port and not host:
        raise OperatorError(f"{name} is outbound-only, so it needs --host too")

    if outbound_only:
        host = outbound_host(name)
    return Member(host=host or old.host, mesh_port=mesh_port or old.mesh_port, consensus_port=old.consensus_port)


def commit_own_record(config: Config, record: MemberRecord) -> None:
    """Have the cluster commit this member's new record, and then write it to its member file. Raises OperatorError."""
    api = NodeApi(config.state)
    if not _has_record(api.members(), config.node, record):
        api.submit_request(UpdateMember(record))

    deadline = time.monotonic() + COMMIT_TIMEOUT_S
    while not _has_record(api.members(), config.node, record):
        if time.monotonic() >= deadline:
            raise OperatorError(
                f"the change was requested, but not committed within {COMMIT_TIMEOUT_S:.0f} s",
                remedy="see p2pfl-node status, and then run this command again",
            )
        time.sleep(POLL_INTERVAL_S)

    if record.anchor is not None and config.cluster.file is not None:
        identity = MemberIdentity(directory=config.cluster.file.parent, name=config.node)
        identity.save_record(record)


def _has_record(members: MembersView, name: NodeName, record: MemberRecord) -> bool:
    """Return whether the cluster has committed this record of the local member ``name``."""
    if record.anchor is not None:
        return members.record == record

    # With a shared CA, a member has no committed record before its first update. Until then, the view shows the
    # address from node.toml, so an equal address does not prove a commit.
    was_updated = any(change.kind == "updated" and change.node == name for change in members.changes)
    if not was_updated:
        return False
    return _addresses(members).get(name) == parse_address(record.address)


def _address_steps(file: Path, config: Config, new: Member) -> str:
    """Return what the operator must do so that the node listens at its new address."""
    text = "The other members use the new address from now on."
    listen = _configured_listen(file)
    if listen is not None:
        text += f" This node keeps listening on {listen} (network.listen)."
        _, listen_port = split_host_port(listen)
        if listen_port != new.mesh_port:
            text += f" Forward port {new.mesh_port} to it, or change that key and restart the node."
        return text

    if load(file).me != new:
        text += f" Set cluster.members.{config.node} in {file} to the host {new.host} and port {new.mesh_port}."
    if new.is_outbound_only:
        return f"{text} Restart the node, so that it stops listening."
    return f"{text} Open port {new.mesh_port} in the firewall, and restart the node, so that it listens there."


def _configured_listen(file: Path) -> str | None:
    """Return ``network.listen`` as written in the file, without the default that follows from the address."""
    network = parse_toml(read_config_text(file), file).get("network")
    return network.get("listen") if isinstance(network, dict) else None
