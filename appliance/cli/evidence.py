"""``p2pfl-node evidence``: exports a study's signed audit trail."""

import base64
import contextlib
import ssl
from pathlib import Path
from typing import Any

import click

from appliance.cli.shared.help_layout import Command, Section
from appliance.cli.shared.model_options import check_overwrite
from appliance.cli.shared.options import config_option, digest_option
from appliance.cli.shared.progress import show_progress
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.common.shell import format_command
from appliance.config.cluster_file import read_cluster_file
from appliance.config.config import Config, load
from appliance.evidence import check
from appliance.sdk.client import NodeApi
from appliance.system.files import read_if_exists, write_atomically
from appliance.trainer_jobs.local_site import LocalSite

_TOTALS_WARNING = "They can have counts of 1, which describe single people. Do not publish it."


@click.command(
    cls=Command,
    examples={
        "Write survival-evidence.json, with the totals of the analysis": "p2pfl-node evidence survival --totals",
        "As an auditor, verify that file and recompute the result": (
            "p2pfl-node evidence --recompute survival-evidence.json --trust cluster.json"
        ),
    },
    sections=[
        Section(title="Export the file", names=["--out", "--totals", "--force"]),
        Section(title="Verify the file", names=["--trust", "--merge", "--revoked", "--founders", "--allow-majority"]),
        Section(title="Recompute an analysis", names=["--recompute", "--code", "--digest"]),
    ],
)
@config_option
@click.argument("study")
@click.option("--out", type=click.Path(path_type=Path), help="The file to write.  [default: STUDY-evidence.json]")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@click.option(
    "--founders",
    multiple=True,
    metavar="A,B,C",
    help="With a shared CA: verify the file from these founding members; repeat for each recovery.",
)
@click.option(
    "--revoked",
    multiple=True,
    type=click.Path(path_type=Path),
    help="The revocation list (revoked.pem) of a CA. Repeat for several.",
)
@click.option(
    "--allow-majority",
    is_flag=True,
    help="Accept majority quorums, from the time before member guard enabled BFT mode.",
)
@click.option(
    "--trust",
    multiple=True,
    type=click.Path(path_type=Path),
    help="Also trust this cluster file, or this former ca.pem. Repeat for several.",
)
@click.option(
    "--merge",
    multiple=True,
    type=click.Path(path_type=Path),
    help="Another member's evidence file, which supplies signatures that this node lacks.",
)
@click.option(
    "--totals",
    is_flag=True,
    help="Include all totals of an analysis, so that it can be recomputed. They can reveal counts as small as 1.",
)
@click.option(
    "--recompute",
    is_flag=True,
    help="Treat STUDY as an evidence file: verify it, and recompute its result. This needs no node.",
)
@click.option(
    "--code",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The directory with the analysis's plug-in. The command runs that code.",
)
@digest_option
def evidence(
    *,
    file: Path,
    study: StudyName,
    out: Path | None,
    force: bool,
    founders: tuple[str, ...],
    revoked: tuple[Path, ...],
    allow_majority: bool,
    trust: tuple[Path, ...],
    merge: tuple[Path, ...],
    totals: bool,
    recompute: bool,
    code: Path | None,
    digest: str,
) -> None:
    """Export an evidence file: who approved STUDY, and which members signed each model version.

    Anyone can verify the file offline, even years later, given the cluster file or, with a shared CA, the CA
    certificate and the founding members. A study that spans a recovery needs the cluster files from before and after.

    The evidence of an analysis includes its result, or only its digest if small counts follow from the exact figures.
    With --totals, an auditor can recompute the result, but the file is not for publication.
    """
    root = check.RootOfTrust(
        founders=[check.parse_names(value) for value in founders], revoked=revoked, allow_majority=allow_majority
    )
    if recompute:
        if out or force or totals:
            raise click.UsageError("--recompute reads a file, so --out, --force and --totals have no effect")
        if not trust:
            raise click.UsageError("--recompute needs --trust with the cluster file, or with ca.pem and --founders")
        from appliance.cli.evidence_recompute import recompute_result  # noqa: PLC0415 - imports NumPy (slow)

        fields = _read_verified(Path(study), list(trust), root, merge)
        recompute_result(fields, code, LocalSite.find(file, is_required=False), digest)
        return

    if code:
        raise click.UsageError("--code needs --recompute")
    if digest:
        raise click.UsageError("--digest needs --recompute")
    config = load(file)
    revokes_with_shared_ca = bool(revoked) and config.cluster.file is None
    needs_founders = allow_majority or revokes_with_shared_ca
    if needs_founders and not founders:
        raise click.UsageError("--revoked and --allow-majority need --founders")

    path = out or Path(f"{study}-evidence.json")
    check_overwrite(path, force=force)
    with show_progress("collecting the signed entries"):
        chunks = NodeApi(config.state).evidence_chunks(study, totals=totals)
        mode = 0o600 if totals else 0o644
        write_atomically(path, chunks, mode, chown=False)
    if totals:
        click.echo(f"Warning: {path} has all totals of the analysis.\n{_TOTALS_WARNING}", err=True)
    _verify_export(config, path, trust, root, merge)


def _verify_export(
    config: Config, path: Path, trust: tuple[Path, ...], root: check.RootOfTrust, merge: tuple[Path, ...]
) -> None:
    """Verify an exported file with the node's cluster files or shared CAs, and ``trust``. Raises OperatorError."""
    cluster_files = []
    if config.cluster.file is not None:
        cluster_files = [config.cluster.file, *_earlier_files(config.cluster.file)]

    try:
        shared_cas = []
        if root.founders or not cluster_files:
            shared_cas = _shared_cas(config, path)
        try:
            _verify(path, [*cluster_files, *shared_cas, *trust], root, merge)
        except check.UnanchoredError as error:
            has_trust_options = _is_supplied(root) or bool(trust)
            if has_trust_options or not cluster_files:
                raise
            # The cluster may have had a shared CA before its members had their own trust anchors.
            click.echo(f"the cluster file does not verify all of it: {error}")
            _verify(path, _shared_cas(config, path), root, merge)
    except check.VerificationError as error:
        raise OperatorError(f"{path} failed verification: {error}") from None


def _is_supplied(root: check.RootOfTrust) -> bool:
    """Return whether the command line has set any field of the root of trust."""
    return any(root)


def _check_file(path: Path, trust: list[Path], root: check.RootOfTrust, merge: tuple[Path, ...]) -> list[str]:
    """Verify an evidence file, and return the lines of the report. Raises VerificationError."""
    supplied_root = root if _is_supplied(root) else None
    return check.check(path, ca_path=None, models=[], root=supplied_root, trust=trust, merge=merge)


def _read_verified(path: Path, trust: list[Path], root: check.RootOfTrust, merge: tuple[Path, ...]) -> dict[str, Any]:
    """Verify an evidence file, print the report, and return the file's fields. Raises OperatorError."""
    try:
        lines = _check_file(path, trust, root, merge)
        fields = check.read_header(path)
    except check.VerificationError as error:
        raise OperatorError(f"{path} failed verification: {error}") from None
    click.echo("\n".join(lines))
    return fields


def _verify(path: Path, trust: list[Path], root: check.RootOfTrust, merge: tuple[Path, ...]) -> None:
    """Verify an evidence file, and print the auditor's command and the report. Raises VerificationError."""
    with show_progress("verifying the signatures"):
        lines = _check_file(path, trust, root, merge)

    command = ["python", check.__file__, str(path)]
    if trust:
        command.append(str(trust[0]))
        command += [f"--trust={file}" for file in trust[1:]]
    command += ["--founders=" + ",".join(names) for names in root.founders]
    command += [f"--revoked={file}" for file in root.revoked]
    command += [f"--merge={file}" for file in merge]
    if root.allow_majority:
        command.append("--allow-majority")

    click.echo(f"{path} can be verified offline: {format_command(command)}")
    for line in lines:
        click.echo(line)


def _earlier_files(cluster_file: Path) -> list[Path]:
    """Return the cluster files from before recoveries, which ``member recover`` and ``member join`` keep."""
    current = read_cluster_file(cluster_file)
    paths = []
    for path in sorted(cluster_file.parent.glob(f"{cluster_file.name}.former*")):
        with contextlib.suppress(OperatorError):  # the verification names a skipped file that the study needs
            former = read_cluster_file(path)
            if former.name == current.name and former.recovery < current.recovery:
                paths.append(path)
    return paths


def _shared_cas(config: Config, path: Path) -> list[Path]:
    """Return a list with one file that holds the node's shared CAs; empty if the node has never had a shared CA.

    If the evidence at ``path`` names retired CAs, a file with the retired and the installed CAs is written beside it.
    """
    installed = None
    installed_pem = b""
    if config.shared_identity is not None:
        installed = config.shared_identity.ca
        installed_pem = read_if_exists(installed) or b""

    # The evidence has each certificate in base64, which is how it appears in PEM without the line breaks.
    unwrapped_pem = b"".join(installed_pem.split())
    authorities = check.read_header(path).get("authorities", ())
    retired = [authority for authority in authorities if authority.encode() not in unwrapped_pem]
    if not retired:
        if installed is not None and installed_pem:
            return [installed]
        return []

    bundle = path.with_name(f"{path.stem}-ca.pem")
    retired_pems = []
    for authority in retired:
        der = base64.b64decode(authority)
        retired_pems.append(ssl.DER_cert_to_PEM_cert(der).encode())
    write_atomically(bundle, [*retired_pems, installed_pem], 0o644, chown=False)
    click.echo(f"{bundle} includes the retired CAs; an auditor must obtain each from its owner")
    return [bundle]
