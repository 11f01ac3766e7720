"""``p2pfl-node member add``, ``remove`` and ``update``: requests to change a running cluster's membership."""

import time
from pathlib import Path

import click
import msgspec

from appliance.cli.shared.disclosure import warn_of_second_sum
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
    help=f"Timeout for --wait.  [default: {WAIT_TIMEOUT_S:.0f}]",
)


def _timeout_s(timeout: float | None, *, wait: bool, take_back: bool) -> float:
    if wait and take_back:
        raise click.UsageError("--wait and --take-back are mutually exclusive")
    if timeout is not None and not wait:
        raise click.UsageError("--timeout needs --wait")
    default_s = WAIT_TIMEOUT_S if wait else COMMIT_TIMEOUT_S
    return default_s if timeout is None else timeout


@click.command(short_help="Add a member, or replace its trust anchor.")
@config_option
@click.argument("node", metavar="FILE_OR_NODE")
@click.option("--host", callback=validate_host, help="With a shared CA: address at which the other nodes reach NODE.")
@click.option("--mesh-port", type=PORT, default=7000, show_default=True, help="TCP port for node-to-node traffic.")
@click.option("--consensus-port", type=PORT, default=7001, show_default=True, help="Used only by the raftos engine.")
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
    """Ask to admit the organisation whose member file is FILE. A majority of the members must ask.

    With a shared CA, give NODE and --host instead. That adds NODE and waits until it is a voter. Start it first, with
    cluster.join = true.
    """
    timeout_s = _timeout_s(timeout, wait=wait, take_back=take_back)
    if host is not None:
        if fingerprint or replace or take_back or wait or node.endswith(".member.json"):
            raise click.UsageError("--host is for a shared CA, and goes with a node's name and ports only")
        _add_with_shared_ca(NodeApi(load(file).state), AddMember(node, host, mesh_port, consensus_port))
        return
    has_ports = is_given("mesh_port") or is_given("consensus_port")
    if has_ports or not (take_back or node.endswith(".json") or Path(node).is_file()):
        raise click.UsageError("give a member file, which has the address; or, with a shared CA, NODE and --host")
    config = load(file)
    api = NodeApi(config.state)
    if take_back:
        _withdraw(api, config.node, read_member_file(Path(node)).name if Path(node).is_file() else node)
        return
    member = read_member_file(Path(node))
    if _request_admission(api, member, fingerprint, replace=replace):
        request = _find_request(api.members(), member)
        if request is not None and request.missing:
            arguments = ["member", "add", *(["--replace"] if replace else []), Path(node).name]
            echo_step(f"{request.text}, with the same file:", *arguments, is_local=False)
            if not wait:
                return
        _wait_for_admission(api, member, timeout_s)
    if replace or member.name not in api.members().voters:
        done = "has its new trust anchor" if replace else "is admitted, and becomes a voter once its node has caught up"
        echo_step(f"{member.name} {done}. If it needs the cluster file, send it the result of:", "member", "export")
    else:
        click.echo(f"{member.name} is a voter")


def _request_admission(api: NodeApi, member: MemberFile, fingerprint: str | None, *, replace: bool) -> bool:
    """Submit this site's request. Return False if the other members have admitted the file already."""
    members, name = api.members(), member.name
    if members.fingerprints.get(name) == member.fingerprint:
        return False
    if members.voters and not members.fingerprints:
        raise OperatorError("this cluster has a shared CA: p2pfl-node member add NODE --host HOST")
    if name in members.fingerprints and not replace:
        raise OperatorError(f"{name} is already a member, with another fingerprint; to replace that, add --replace")
    if replace and name not in members.fingerprints:
        raise OperatorError(f"{name} is not a member; leave out --replace")
    _check_address(members, name, parse_address(member.record.address))
    echo_members({name: member.record})
    for other in members.requests:
        if other.node == name and other.fingerprint not in ("", member.fingerprint):
            echo_wrapped(
                f"Warning: {format_names(other.by)} asked with another file, which counts separately.", err=True
            )
    question = f"Has {name} confirmed this fingerprint, by another channel than the file's?"
    confirm_fingerprint(member.fingerprint, fingerprint, question)
    try:
        api.submit_request(AdmitMember(name, member.record, replaces=replace))
    except OperatorError:
        if api.members().fingerprints.get(name) != member.fingerprint:
            raise
    return True


def _check_address(members: MembersView, name: NodeName, address: Member) -> None:
    """Reject an address that does not fit the others. This site may reach those through tunnels on loopback."""
    others = {other: each for other, each in {**members.voters, **members.learners}.items() if other != name}
    listening = {other: each for other, each in others.items() if not each.is_outbound_only}
    if (problem := find_address_error({**others, name: address})) and not find_address_error(listening):
        raise OperatorError(problem)


def _find_request(members: MembersView, member: MemberFile) -> MemberRequestView | None:
    return next((each for each in members.requests if each.fingerprint == member.fingerprint), None)


def _wait_for_admission(api: NodeApi, member: MemberFile, timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while (members := api.members()).fingerprints.get(member.name) != member.fingerprint:
        if time.monotonic() >= deadline:
            request = _find_request(members, member)
            reason = f"{request.text}; the request remains" if request and request.missing else "see p2pfl-node status"
            raise OperatorError(f"{member.name} was not admitted within {timeout_s:.0f} s: {reason}")
        time.sleep(POLL_INTERVAL_S)


def _withdraw(api: NodeApi, site: NodeName, name: str) -> None:
    if not any(each.node == name and site in each.by and each.fingerprint for each in api.members().requests):
        raise OperatorError(f"this site has no pending request to admit {name}; see p2pfl-node member list")
    api.submit_request(AdmitMember(name, MemberRecord(""), wanted=False))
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


@click.command(short_help="Remove a node from the cluster.")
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
    for request in members.requests:
        if (request.kind, request.node) == ("remove", node):
            return request.by, request.missing
    # A node of release 0.2 lists no requests.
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


@click.command(short_help="Change this member's address or consensus key.")
@config_option
@host_option
@click.option("--mesh-port", type=PORT, help="TCP port at which they reach it.")
@outbound_option
@click.option("--new-key", is_flag=True, help="Replace the key that signs this member's votes, as after a theft.")
@reporting_file_errors()
def update(*, file: Path, host: str | None, mesh_port: int | None, outbound_only: bool, new_key: bool) -> None:
    """Change this member's own address or consensus key. No other member has to act."""
    if not (host or mesh_port or outbound_only or new_key):
        raise click.UsageError("give --host, --mesh-port, --outbound-only or --new-key")
    if outbound_only and (host or mesh_port):
        raise click.UsageError("--outbound-only excludes --host and --mesh-port")
    config = load(file)
    if outbound_only and _configured_listen(file) is not None:
        raise OperatorError(f"{file}: remove network.listen first; an outbound-only node does not listen")
    api, name = NodeApi(config.state), config.node
    identity = None if config.cluster.file is None else MemberIdentity(config.cluster.file.parent, name)
    if new_key and identity is not None and not identity.consensus_key.exists():
        identity.add_key()  # the node can't start without the file
        raise OperatorError(f"{identity.consensus_key}: was missing; start the node, and run this command again")
    members = api.members()
    old = {**members.voters, **members.learners}.get(name)
    if old is None:
        raise OperatorError(f"{name} is not a member of the cluster")
    if identity is not None and members.record is None:
        raise OperatorError(
            "the migration from the shared CA is pending; see p2pfl-node member list, and retry after it"
        )
    if new_key and members.record is None:
        raise OperatorError("with a shared CA, the certificate's key signs the votes; replace it: p2pfl-node pki renew")
    if mesh_port and not host and old.is_outbound_only:
        raise OperatorError(f"{name} is outbound-only, so it needs --host too")
    new_host = outbound_host(name) if outbound_only else host or old.host
    new = Member(new_host, mesh_port or old.mesh_port, old.consensus_port)
    _check_address(members, name, new)
    record = msgspec.structs.replace(members.record or MemberRecord(""), address=new.address, accepts_shared_ca=False)
    if new_key and identity is not None:
        record = msgspec.structs.replace(record, consensus_key=identity.add_key())
    commit_own_record(config, record)
    click.echo(f"{name}  {format_address(new)}")
    if record.anchor is not None:
        click.echo(f"  fingerprint  {member_fingerprint(name, record)}")
    if new != old:
        echo_wrapped(_address_steps(file, config, new))


def commit_own_record(config: Config, record: MemberRecord) -> None:
    """Have the cluster commit this member's new record, and then write it to its member file. Raises OperatorError."""
    api = NodeApi(config.state)
    if not _has_record(api.members(), config.node, record):
        api.submit_request(UpdateMember(record))
    deadline = time.monotonic() + COMMIT_TIMEOUT_S
    while not _has_record(api.members(), config.node, record):
        if time.monotonic() >= deadline:
            raise OperatorError(
                f"the change was requested, but not committed within {COMMIT_TIMEOUT_S:.0f} s; see p2pfl-node status, "
                "and then run this command again"
            )
        time.sleep(POLL_INTERVAL_S)
    if record.anchor is not None and config.cluster.file is not None:
        MemberIdentity(config.cluster.file.parent, config.node).save_record(record)


def _has_record(members: MembersView, name: NodeName, record: MemberRecord) -> bool:
    if record.anchor is not None:
        return members.record == record
    # The view has the address in node.toml until the member has a record, which only its first update gives it.
    has_record = any((change.kind, change.node) == ("updated", name) for change in members.changes)
    return has_record and {**members.voters, **members.learners}.get(name) == parse_address(record.address)


def _address_steps(file: Path, config: Config, new: Member) -> str:
    """Return what the operator must do so that the node listens at its new address."""
    text, listen = "The other members use the new address from now on.", _configured_listen(file)
    if listen is not None:
        is_same_port = split_host_port(listen)[1] == new.mesh_port
        remedy = (
            "" if is_same_port else f" Forward port {new.mesh_port} to it, or change that key and restart the node."
        )
        return f"{text} This node keeps listening on {listen} (network.listen).{remedy}"
    if load(file).me != new:
        text += f" Set cluster.members.{config.node} in {file} to the host {new.host} and port {new.mesh_port}."
    if new.is_outbound_only:
        return f"{text} Restart the node, so that it stops listening."
    return f"{text} Open port {new.mesh_port} in the firewall, and restart the node, so that it listens there."


def _configured_listen(file: Path) -> str | None:
    """Return ``network.listen`` as written in the file, without the default that follows from the address."""
    network = parse_toml(read_config_text(file), file).get("network")
    return network.get("listen") if isinstance(network, dict) else None
