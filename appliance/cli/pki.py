"""``p2pfl-node pki``: certificate management. Private keys stay on their node; only CSRs are sent to the CA."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import click
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from appliance.cli.pki_anchor import install_renewed, renewal_csr
from appliance.cli.shared.help_layout import Group, Section
from appliance.cli.shared.member_options import echo_step, reporting_file_errors
from appliance.cli.shared.options import FILE, PROGRAM, config_option
from appliance.cluster.pki.anchors import format_name, parse_authorities
from appliance.cluster.pki.authority import Authority, certificate_pem, csr_pem, generate_key, key_pem
from appliance.cluster.pki.ca_store import CaStore
from appliance.cluster.pki.certificate_files import read_certificates
from appliance.cluster.pki.certificates import X509_ERRORS, get_cluster_name, get_node_name, lifetime_days, warning_days
from appliance.cluster.pki.identity import read_certificate
from appliance.cluster.pki.trust_store import TrustStore, split_crls
from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.cluster_file import member_file_path, read_cluster_file, read_member_file
from appliance.config.config import Config, load
from appliance.protocol.messages import MAX_CRL_BYTES
from appliance.protocol.settings import Identity
from appliance.sdk.client import NodeApi
from appliance.system.files import read_if_exists, write_atomically
from appliance.system.secret_files import read_file, read_secret

_ca_option = click.option(
    "--ca", "folder", type=FILE, required=True, help="The CA's directory, with ca.pem and ca.key."
)


@click.group(
    cls=Group,
    sections=[
        Section(title="On a node", names=["show", "csr", "renew", "install", "distribute"]),
        Section(title="On the machine that has the CA's key", names=["create", "issue", "list", "revoke"]),
    ],
)
def pki() -> None:
    """Manage the CA and node certificates."""


@pki.command(
    short_help="Show the node's certificate and trusted CAs.",
    examples={"See when this node's certificate expires": "p2pfl-node pki show"},
)
@config_option
@reporting_file_errors()
def show(file: Path) -> None:
    """Show the node's certificate and trusted CAs, with their expiry dates and fingerprints."""
    config = load(file)
    if config.cluster.file is None:
        _show_shared(config, config.identity)
        return

    _show_anchor(config, config.cluster.file)
    shared = config.shared_identity
    if shared is None:
        return
    if shared.ca.exists() and shared.certificate.exists():
        click.echo("\nFrom the shared CA, in use until the migration is complete:")
        _show_shared(config, shared)


def _show_anchor(config: Config, cluster_file: Path) -> None:
    files = config.own_identity
    certificate = read_certificate(files.certificate)
    trust = TrustStore.read_anchor(files.ca, config.node, certificate)
    stored_crls = read_if_exists(config.state / "crls.pem") or b""
    trust = trust.with_crls(split_crls(stored_crls))

    authorities = parse_authorities(trust.anchors[config.node])
    for level, authority in enumerate(authorities):
        kind = "Root" if level == 0 else "Intermediate"
        click.echo(f"{kind} CA {format_name(authority.subject)}")
        click.echo(f"  {_format_validity(authority)}\n{_format_digest(authority)}")

    if trust.is_revoked(certificate):
        validity = "REVOKED, RENEW IT"
    else:
        validity = _format_validity(certificate)
    click.echo(f"{config.node}: {validity}, {files.certificate}")
    click.echo(f"  subject {format_name(certificate.subject)}\n  serial  {certificate.serial_number:x}")

    member = read_member_file(member_file_path(cluster_file.parent, config.node))
    click.echo(f"Member fingerprint:  {member.fingerprint}")
    click.echo(f"Cluster fingerprint: {read_cluster_file(cluster_file).fingerprint}")


def _format_digest(certificate: x509.Certificate) -> str:
    digest = certificate.fingerprint(SHA256())
    return f"  SHA-256 {digest.hex()}"


def _show_shared(config: Config, files: Identity) -> None:
    trust = TrustStore.read(files.ca)
    stored_trust = config.state / "trust.pem"
    if stored_trust.exists():
        revoked = trust.merged(TrustStore.read(stored_trust)).revoked
    else:
        revoked = trust.revoked

    for authority in trust.authorities:
        cluster = escape_unprintable(get_cluster_name(authority))
        click.echo(f"CA of {cluster}: {_format_validity(authority)}, {files.ca}")

    certificate = read_certificate(files.certificate)
    if certificate.serial_number in revoked:
        validity = "REVOKED, RENEW IT"
    else:
        validity = _format_validity(certificate)
    click.echo(f"{get_node_name(certificate)}: {validity}, {files.certificate}")

    for authority in trust.authorities:
        click.echo(f"Fingerprint of the CA that expires on {authority.not_valid_after_utc:%Y-%m-%d}")
        click.echo(_format_digest(authority))


@pki.command(examples={"Create a CA in the directory authority": "p2pfl-node pki create my-cluster authority"})
@click.argument("cluster")
@click.argument("folder", metavar="DIR", type=FILE)
@click.option("--after", type=FILE, help="The ca.pem of the CA to replace. The rotation needs no downtime.")
def create(cluster: str, folder: Path, after: Path | None) -> None:
    """Create a CA for CLUSTER in DIR (ca.pem, ca.key). Keep ca.key off the nodes."""
    key = folder / "ca.key"
    certificate = folder / "ca.pem"
    bundle = folder / "both.pem"
    _require_absent(key, certificate, bundle)

    authority = Authority.create(cluster)
    trust = TrustStore.from_authority(authority)
    previous_trust = TrustStore.read(after) if after else None

    _make_directory(folder)
    write_atomically(key, key_pem(authority.key), 0o600)
    write_atomically(certificate, trust.pem, 0o644)
    click.echo(f"{key}: keep it here and back it up")

    if previous_trust is None:
        click.echo(f"{certificate}: copy it to every node")
        return

    write_atomically(bundle, trust.pem + previous_trust.pem, 0o644)
    click.echo(
        f"{bundle}: copy it to every node, replacing ca.pem\n"
        "then renew each node's certificate with the new CA\n"
        f"{certificate}: finally copy it to every node, replacing ca.pem"
    )


@pki.command(
    short_help="Generate a private key and a signing request.",
    examples={"Request the first certificate of node1": "p2pfl-node pki csr node1 /etc/p2pfl-node/pki"},
)
@click.argument("node")
@click.argument("folder", metavar="DIR", type=FILE)
def csr(node: str, folder: Path) -> None:
    """Generate a private key (node.key) and a certificate signing request (node.csr) for NODE in DIR."""
    key = folder / "node.key"
    request = folder / "node.csr"
    _require_absent(key, request)

    private_key = generate_key()
    content = csr_pem(node, private_key)
    _make_directory(folder)
    write_atomically(key, key_pem(private_key), 0o600)
    write_atomically(request, content, 0o644)
    command = format_command([PROGRAM, "pki", "issue", "--ca", "CA_DIR", request])
    click.echo(f"{request}: have the CA sign it: {command}\n{key}: keep it here")


@pki.command(examples={"Sign the request of node1": "p2pfl-node pki issue node1.csr --ca authority --host 10.0.0.11"})
@_ca_option
@click.option("--host", default="", help="The node's IP address, to include in the certificate.")
@click.option("--out", type=FILE, help="The file to write.  [default: REQUEST with the suffix .pem]")
@click.option("--renew", is_flag=True, help="Issue it even though the node already has a valid certificate.")
@click.argument("request", type=FILE)
def issue(folder: Path, host: str, out: Path | None, request: Path, *, renew: bool) -> None:
    """Issue a certificate for the signing request in REQUEST."""
    out = out or request.with_suffix(".pem")
    _require_absent(out)

    ca_store = CaStore.open(folder)
    certificate = ca_store.authority.issue_from_csr(read_file(request), host=host)
    name = get_node_name(certificate) or ""
    if not renew and ca_store.valid_certificates(name, datetime.now(UTC)):
        raise OperatorError(
            f"{request}: {name} has a valid certificate, and the holder of another one could impersonate {name}",
            remedy=f"if this request really comes from {name}, add --renew",
        )

    ca_store.record(certificate)
    write_atomically(out, certificate_pem(certificate), 0o644)
    click.echo(f"{out}: {get_node_name(certificate)}, valid until {certificate.not_valid_after_utc:%Y-%m-%d}")


@pki.command(
    name="list",
    short_help="List the certificates that the CA has issued.",
    examples={"List the certificates of the CA in the directory authority": "p2pfl-node pki list --ca authority"},
)
@_ca_option
def list_(folder: Path) -> None:
    """List the certificates that the CA has issued, and their status."""
    ca_store = CaStore.open(folder)
    revoked = ca_store.crl
    authority = ca_store.authority.certificate
    cluster = escape_unprintable(get_cluster_name(authority))
    click.echo(f"CA of {cluster}: {_format_validity(authority)}")

    for certificate in ca_store.issued():
        is_revoked = certificate.serial_number in revoked.serials
        state = "REVOKED" if is_revoked else _format_validity(certificate)
        click.echo(f"{get_node_name(certificate)}: {state}, serial {certificate.serial_number:x}")


@pki.command(
    short_help="Revoke a node's certificates.",
    examples={"Revoke all certificates of node4": "p2pfl-node pki revoke node4 --ca authority"},
)
@_ca_option
@click.argument("what", metavar="NODE_OR_FILE", nargs=-1, required=True)
def revoke(folder: Path, what: tuple[str, ...]) -> None:
    """Revoke all certificates of a node, or the certificate in a file. Distribute the CRL afterwards."""
    ca_store = CaStore.open(folder)
    for target in what:
        newly_revoked = ca_store.revoke(target)
        for certificate in newly_revoked:
            click.echo(f"{get_node_name(certificate)}, serial {certificate.serial_number:x}: revoked")
        if not newly_revoked:
            click.echo(f"{target}: was revoked already")

    path = folder / "revoked.pem"
    command = format_command([PROGRAM, "pki", "distribute", path])
    click.echo(f"{path}: distribute it from any one node: {command}")


@pki.command(
    short_help="Send the CA's revocation list to all nodes.",
    examples={"Tell all nodes about a revocation": "p2pfl-node pki distribute authority/revoked.pem"},
)
@config_option
@click.argument("revoked", type=FILE)
def distribute(file: Path, revoked: Path) -> None:
    """Load the CA's latest CRL (revoked.pem) into the running node, which forwards it to all other nodes."""
    content = read_file(revoked)
    if len(content) > 2 * MAX_CRL_BYTES:
        max_mib = MAX_CRL_BYTES // 2**20
        raise OperatorError(
            f"{revoked}: a CRL may have {max_mib} MiB. To lock out an old certificate without one, get "
            "one with another subject, and have the anchor replaced: p2pfl-node member create --replace"
        )

    NodeApi(load(file).state).revoke(content)
    click.echo("the CRL is active here and is being sent to the other nodes; nodes that are down receive it later")


@pki.command(
    examples={"Renew the certificate in one step, with this member's own CA": "p2pfl-node pki renew --ca bank-ca"}
)
@config_option
@click.option(
    "--ca", "folder", type=FILE, help="The CA's directory. With it, the certificate is also issued and installed."
)
@reporting_file_errors()
def renew(file: Path, folder: Path | None) -> None:
    """Generate a new key and signing request. The current key and certificate stay in use until pki install."""
    config = load(file)
    if folder is not None:
        _renew_with_ca(config, CaStore.open(folder))
        return

    key = _new_key_path(config.own_identity.private_key)
    request = _request_path(config)
    # An old CSR from ``pki csr`` may be overwritten: it is useless without its key.
    _require_absent(key)

    private_key = generate_key()
    if config.cluster.file is None:
        content = csr_pem(config.node, private_key)
    else:
        content = renewal_csr(config, private_key)
    write_atomically(key, key_pem(private_key), 0o600)
    write_atomically(request, content, 0o644)

    if config.cluster.file is not None:
        text = f"{request}: have your corporate CA issue it with the same subject, or your own root CA:"
        command = ["pki", "issue", "--renew", "--ca", "CA_DIR", "--out", "new.pem", request.name]
        echo_step(text, *command, is_local=False)
        echo_step("Then install the certificate, followed by any new intermediate CAs:", "pki", "install", "new.pem")
        return

    issue = format_command([PROGRAM, "pki", "issue", "--renew", "--ca", "CA_DIR", "--out", "new.pem", request.name])
    install = format_command([PROGRAM, "pki", "install", "--config", file, "new.pem"])
    click.echo(f"{request}: have the CA sign it: {issue}\nthen: {install}")


def _renew_with_ca(config: Config, ca_store: CaStore) -> None:
    files = config.own_identity
    private_key = generate_key()
    if ca_store.authority.certificate not in read_certificates([files.ca]):
        raise OperatorError(f"{ca_store.directory}: is not the CA in {files.ca}; nothing was changed")

    certificate = ca_store.authority.issue(config.node, private_key.public_key(), host=config.me.host)
    ca_store.record(certificate)
    write_atomically(_new_key_path(files.private_key), key_pem(private_key), 0o600)
    _install(config, [certificate], ca_store.directory)


@pki.command(
    examples={"Install a certificate from a corporate CA, with its chain": "p2pfl-node pki install bank.cer chain.p7b"}
)
@config_option
@click.argument("certificate", type=FILE)
@click.argument("chain", type=FILE, nargs=-1)
@reporting_file_errors()
def install(file: Path, certificate: Path, chain: tuple[Path, ...]) -> None:
    """Install the renewed CERTIFICATE and its key. The running node reloads them automatically.

    If a corporate CA has a new intermediate, give it as CHAIN (PEM, DER or PKCS #7). The cluster commits it.
    """
    config = load(file)
    is_shared = config.cluster.file is None
    if is_shared and chain:
        raise click.UsageError("a shared CA has no chain")

    if is_shared:
        certificates = [read_certificate(certificate)]
    else:
        certificates = read_certificates([certificate, *chain])
    _install(config, certificates, source=certificate)


def _install(config: Config, certificates: list[x509.Certificate], source: Path) -> None:
    """Install a renewed certificate and its key. Errors name ``source`` as the origin of the certificates."""
    files = config.own_identity
    key = _new_key_path(files.private_key)
    if config.cluster.file is None:
        renewed = _install_shared(config, key, certificates[0], source)
    else:  # a corporate CA may also renew the certificate of the current key
        certified_key = key if key.exists() else files.private_key
        renewed = install_renewed(config, config.cluster.file.parent, certified_key, certificates)

    key.unlink(missing_ok=True)
    _request_path(config).unlink(missing_ok=True)
    click.echo(f"{files.certificate}: {_format_validity(renewed)}; a running node uses it within seconds")


def _install_shared(config: Config, key: Path, renewed: x509.Certificate, source: Path) -> x509.Certificate:
    content = read_secret(key)
    try:
        public_key = load_pem_private_key(content, password=None).public_key()
        key_matches = public_key == renewed.public_key()
    except X509_ERRORS:
        raise OperatorError(f"{key}: is not a private key; generate a new one: p2pfl-node pki renew") from None
    if not key_matches or not _is_issued_to_node(config, renewed):
        raise OperatorError(f"{source}: does not match this node's signing request or CA; nothing was changed")

    write_atomically(config.identity.private_key, content, 0o600)
    write_atomically(config.identity.certificate, certificate_pem(renewed), 0o644)
    return renewed


def _is_issued_to_node(config: Config, certificate: x509.Certificate) -> bool:
    """Return whether a certificate names this node, and comes from a shared CA that the node trusts."""
    if get_node_name(certificate) != config.node:
        return False
    trust = TrustStore.read(config.identity.ca)
    return trust.find_issuer(certificate) is not None


def _request_path(config: Config) -> Path:
    if config.cluster.file is None:
        return config.identity.certificate.with_suffix(".csr")
    return config.cluster.file.with_name(f"{config.node}.csr")


def _new_key_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.new")


def _format_validity(certificate: x509.Certificate) -> str:
    expires_at = certificate.not_valid_after_utc
    days = (expires_at - datetime.now(UTC)) / timedelta(days=1)
    if days < 0:
        return f"EXPIRED on {expires_at:%Y-%m-%d}"

    expires_soon = days < warning_days(lifetime_days(certificate))
    advice = ", RENEW IT" if expires_soon else ""
    return f"valid until {expires_at:%Y-%m-%d} ({int(days)} days left{advice})"


def _require_absent(*files: Path) -> None:
    for file in files:
        if file.exists():
            raise OperatorError(f"{file}: already exists and is never overwritten", remedy="move it away first")


def _make_directory(folder: Path) -> None:
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise OperatorError(f"{folder}: cannot be created ({error.strerror})") from None
