"""Options, confirmations and output that several ``member`` commands share."""

import contextlib
import re
import textwrap
from collections.abc import Iterator, Mapping

import click

from appliance.cli.shared.options import PROGRAM, config_argument
from appliance.cluster.pki.anchors import format_name, parse_authorities
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.shell import format_command
from appliance.common.wrapping import WIDTH, wrap
from appliance.node.membership.member_addresses import find_host_error
from appliance.protocol.members import MemberRecord, member_fingerprint, parse_address
from appliance.protocol.settings import OUTBOUND_ONLY_SUFFIX, Member, join_host_port

PORT = click.IntRange(1, 65535)
_FINGERPRINT_SEPARATOR = re.compile(r"[\s:-]")
_QUESTION_WIDTH = WIDTH - len(" [y/N]: ")


def validate_host(_: click.Context, __: click.Parameter, host: str | None) -> str | None:
    """Reject a ``--host`` that no node could connect to."""
    if host is None:
        return None
    if problem := find_host_error(host):
        raise click.BadParameter(problem)
    return host


host_option = click.option(
    "--host", callback=validate_host, help="The address at which the other members reach this node."
)
outbound_option = click.option("--outbound-only", is_flag=True, help="This node accepts no connections.")
fingerprint_option = click.option(
    "--fingerprint", metavar="TEXT", help="The fingerprint that you have confirmed. Without it, you are asked."
)


def outbound_host(name: NodeName) -> str:
    """Return the host that declares a member outbound-only."""
    return name + OUTBOUND_ONLY_SUFFIX


def format_address(address: Member) -> str:
    if address.is_outbound_only:
        return "outbound only"
    return join_host_port(address.host, address.mesh_port)


def echo_wrapped(text: str, indent: str = "", *, err: bool = False) -> None:
    """Print a paragraph, wrapped for a terminal."""
    click.echo(wrap(text, indent), err=err)


def echo_step(text: str, *arguments: object, is_local: bool = True) -> None:
    """Print the next step and its command. A command for this machine gets the current ``--config``."""
    echo_wrapped(text)
    command = format_command(map(str, arguments))
    if is_local:
        command += config_argument()
    click.echo(f"  {PROGRAM} {command}")


def echo_members(records: Mapping[NodeName, MemberRecord], own: NodeName = "") -> None:
    """Print each member's address, fingerprint and trust anchor."""
    for name, record in sorted(records.items()):
        address = format_address(parse_address(record.address))
        marker = "  (this node)" if name == own else ""
        click.echo(f"{name}  {address}{marker}")
        click.echo(f"  fingerprint  {member_fingerprint(name, record)}")
        if record.anchor is None:
            continue
        if authorities := parse_authorities(record.anchor):
            click.echo(f"  root CA      {format_name(authorities[0].subject)}")


def confirm_fingerprint(actual: str, given: str | None, question: str) -> None:
    """Raise OperatorError unless ``given`` matches the actual fingerprint. If ``given`` is None, ask the operator."""
    if given is not None:
        given_digits = _FINGERPRINT_SEPARATOR.sub("", given.lower())
        if given_digits != actual.replace(" ", ""):
            raise OperatorError(
                "--fingerprint differs from the file's; nothing was changed. Check that it has all ten groups. If it "
                "does, this is another file than the one that you confirmed: do not use it"
            )
        return

    with contextlib.suppress(click.Abort):
        if click.confirm(textwrap.fill(question, _QUESTION_WIDTH)):
            return
    raise OperatorError("not confirmed, so nothing was changed; in a script, pass --fingerprint")


@contextlib.contextmanager
def reporting_file_errors() -> Iterator[None]:
    """Turn an OSError that names a file, such as a missing permission for the keys, into an OperatorError."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            raise
        remedy = "; run it with sudo" if isinstance(error, PermissionError) else ""
        raise OperatorError(f"{error.filename}: {error.strerror}{remedy}") from None
