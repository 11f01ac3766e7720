"""``p2pfl-node member create``: makes an organization's keys and its member file."""

import re
from pathlib import Path

import click
from cryptography import x509
from cryptography.x509.oid import NameOID

from appliance.cli.shared.help_layout import Command, Section
from appliance.cli.shared.member_options import (
    PORT,
    echo_step,
    echo_wrapped,
    format_address,
    host_option,
    outbound_host,
    outbound_option,
    reporting_file_errors,
)
from appliance.cli.shared.options import FILE, config_option
from appliance.cluster.pki.certificate_files import read_certificates
from appliance.cluster.pki.certificates import node_name_error
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.config.toml import parse_toml, read_config_text
from appliance.node.membership.member_addresses import is_loopback
from appliance.node.membership.member_identity import MemberIdentity, find_own_name
from appliance.protocol.settings import Member
from appliance.system.files import unused_path

_DEFAULT_MESH_PORT = 7000
_MAX_COMMON_NAME = 64
_QUOTED_VALUE = re.compile(r'=\s*"([^"]*)"')
_SPECIAL_CHARACTER = re.compile(r"[,+;<>]")
_ATTRIBUTE_ALIASES = {
    "E": NameOID.EMAIL_ADDRESS,
    "emailAddress": NameOID.EMAIL_ADDRESS,
    "SERIALNUMBER": NameOID.SERIAL_NUMBER,
    "serialNumber": NameOID.SERIAL_NUMBER,
    "PostalCode": NameOID.POSTAL_CODE,
    "postalCode": NameOID.POSTAL_CODE,
    "S": NameOID.STATE_OR_PROVINCE_NAME,
    "street": NameOID.STREET_ADDRESS,
}
"""The names that Windows and OpenSSL print, and RFC 4514 lacks."""


@click.command(
    cls=Command,
    short_help="Make this organization's keys and member file.",
    examples={
        "A member that the others can connect to": "p2pfl-node member create bank --host fl.bank.example",
        "A member whose firewall allows no incoming connections": "p2pfl-node member create clinic --outbound-only",
    },
    sections=[
        Section(title="Address", names=["--host", "--mesh-port", "--outbound-only"]),
        Section(title="With the member's own root CA", names=["--ca"]),
        Section(title="With a corporate CA", names=["--csr", "--subject", "--certificate"]),
    ],
)
@config_option
@click.argument("name")
@host_option
@click.option(
    "--mesh-port", type=PORT, help="The TCP port at which the other members reach this node.  [default: 7000]"
)
@outbound_option
@click.option("--ca", type=FILE, metavar="DIR", help="The directory for the new root CA.  [default: NAME-ca]")
@click.option("--csr", is_flag=True, help="Make no root CA, but a signing request for your corporate CA.")
@click.option("--subject", metavar="DN", help="The subject of that request, such as CN=fl,O=Bank.  [default: CN=HOST]")
@click.option(
    "--certificate",
    "certificates",
    type=FILE,
    multiple=True,
    help="The issued certificate and its chain up to the root (PEM, DER or PKCS #7). Repeat it for each file.",
)
@click.option("--replace", is_flag=True, help="Make a new identity beside the current one, to replace its anchor.")
@reporting_file_errors()
def create(
    *,
    file: Path,
    name: NodeName,
    host: str | None,
    mesh_port: int | None,
    outbound_only: bool,
    ca: Path | None,
    csr: bool,
    subject: str | None,
    certificates: tuple[Path, ...],
    replace: bool,
) -> None:
    """Make the keys of the member NAME, and the public NAME.member.json, in the directory of node.toml.

    The member gets its own root CA. To use a corporate CA instead, run this with --csr, and again with --certificate.
    Before you join, you can run it again to correct the address.
    """
    _validate_address_options(host, mesh_port, outbound_only=outbound_only)
    certificate_options = [option for option in (ca, csr, certificates) if option]
    if len(certificate_options) > 1:
        raise click.UsageError("--ca, --csr and --certificate are mutually exclusive")
    if subject is not None and not csr:
        raise click.UsageError("--subject needs --csr")
    if problem := node_name_error(name):
        raise OperatorError(f"the name {name!r} {problem}")

    identity = MemberIdentity(directory=file.parent, name=name, is_replacement=replace)
    address = Member(host=host or outbound_host(name), mesh_port=mesh_port or _DEFAULT_MESH_PORT)
    _check_existing(file, identity, makes_certificate=bool(certificate_options))

    if csr:
        subject_name = _parse_subject(subject, host or name, name)
        request = identity.request_certificate(subject_name, host)
        click.echo(f"{request}: written")
        _print_signing_step(name, host, mesh_port, replace=replace)
        return

    if certificates:
        identity.install_chain(read_certificates(certificates))
    elif not identity.files.certificate.exists():
        if identity.files.private_key.exists() and ca is None:
            raise OperatorError("a signing request is pending: add --certificate FILE, or --ca DIR for an own root CA")
        ca = ca or unused_path(file.parent / f"{name}-ca")
        identity.create_root(ca)

    member = identity.write_member_file(address)
    reach = format_address(address)
    if host and is_loopback(host):
        reach += ", which only this machine can reach"
    echo_wrapped(f"Created {name} ({reach}).")
    click.echo(f"  fingerprint  {member.fingerprint}")
    _print_next_steps(identity, ca)


def _validate_address_options(host: str | None, mesh_port: int | None, *, outbound_only: bool) -> None:
    if outbound_only:
        is_valid = host is None and not mesh_port
    else:
        is_valid = host is not None
    if not is_valid:
        raise click.UsageError("give either --host, with or without --mesh-port, or --outbound-only")


def _check_existing(file: Path, identity: MemberIdentity, *, makes_certificate: bool) -> None:
    """Raise OperatorError if the new identity conflicts with the files in its directory."""
    has_joined = False
    if file.exists():
        cluster = parse_toml(read_config_text(file), file).get("cluster")
        has_joined = isinstance(cluster, dict) and "file" in cluster

    current = find_own_name(identity.directory)
    if current is not None and current != identity.name:
        raise OperatorError(
            f"{identity.directory} has the keys of {current}", remedy="use that name, or another --config"
        )

    has_identity = current is not None or has_joined
    if identity.is_replacement and not has_identity:
        raise OperatorError(f"{identity.directory} has no identity to replace; leave out --replace")
    if has_joined and not identity.is_replacement:
        raise OperatorError(
            "this node has joined a cluster, and nothing was changed. To change its address: p2pfl-node member update. "
            "For a new trust anchor, add --replace"
        )

    if not identity.files.certificate.exists() and identity.member_file.exists():
        raise OperatorError(
            f"{identity.member_file}: exists without its keys, and is never overwritten", remedy="move it away"
        )
    if identity.files.certificate.exists() and makes_certificate:
        raise OperatorError(
            f"{identity.pki} already has a certificate, which is never overwritten. To change only the address, leave "
            f"out --ca, --csr and --certificate. To start again, move it and {identity.member_file.name} away"
        )


def _parse_subject(subject: str | None, host: str, name: NodeName) -> x509.Name:
    """Return the subject of --subject. The default is the host or, if the host is too long, ``name``."""
    if subject is None:
        common_name = host if len(host) <= _MAX_COMMON_NAME else name
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])

    text = _to_rfc4514(subject)
    try:
        parsed = x509.Name.from_rfc4514_string(text, _ATTRIBUTE_ALIASES)
    except ValueError:
        parsed = x509.Name([])
    if not list(parsed):
        raise click.BadParameter("must look like CN=fl.bank.example,O=Bank,C=DE", param_hint="--subject")
    return parsed


def _to_rfc4514(subject: str) -> str:
    """Remove the quotes and the spaces that OpenSSL and Windows print, which RFC 4514 does not allow."""
    subject = _QUOTED_VALUE.sub(_escape_quoted_value, subject)
    subject = subject.replace("\\,", "\\2C")  # so that each remaining comma separates two attributes

    attributes = []
    for part in subject.split(","):
        attribute = part.strip().removeprefix("OID.")
        key, equals_sign, value = attribute.partition("=")
        attributes.append(key.strip() + equals_sign + value.strip())
    return ",".join(attributes)


def _escape_quoted_value(match: re.Match[str]) -> str:
    """Return a match of ``_QUOTED_VALUE`` without the quotes, and with a backslash before each special character."""
    value = match[1]
    return "=" + _SPECIAL_CHARACTER.sub(r"\\\g<0>", value)


def _print_signing_step(name: NodeName, host: str | None, mesh_port: int | None, *, replace: bool) -> None:
    """Print how to continue once the corporate CA has answered the signing request."""
    arguments: list[object] = ["member", "create", name]
    if host:
        arguments += ["--host", host]
        if mesh_port:
            arguments += ["--mesh-port", mesh_port]
    else:
        arguments.append("--outbound-only")
    if replace:
        arguments.append("--replace")
    arguments += ["--certificate", "CERTIFICATE", "--certificate", "CHAIN"]

    text = "Have your CA issue it for TLS server and client authentication, with a subject that no other server gets."
    echo_step(f"{text} Then run:", *arguments)


def _print_next_steps(identity: MemberIdentity, ca: Path | None) -> None:
    if ca is not None:
        echo_wrapped(f"Move the CA {ca} off this machine, and back it up.")

    path = identity.member_file
    if identity.is_replacement:
        text = f"Send {path} to the other members, and confirm its fingerprint by telephone. A majority must run:"
        echo_step(text, "member", "add", "--replace", path.name, is_local=False)
        echo_step("Then get a new export from one of them, and switch to this identity:", "member", "join", "EXPORT")
        return

    echo_wrapped(f"Send {path} to the others. Next: member join")
