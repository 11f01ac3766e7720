"""``p2pfl-node evidence``: exports a study's signed audit trail."""

import shlex
from pathlib import Path

import click

from appliance.cli.options import config_option
from appliance.cli.progress import show_progress
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.config.config import load
from appliance.evidence import check
from appliance.operator.client import NodeApi
from appliance.storage.files import write_atomically


@click.command(short_help="Export a study's signed audit trail.")
@config_option
@click.argument("study")
@click.option("--out", type=click.Path(path_type=Path), help="Output file.  [default: STUDY-evidence.json]")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@click.option(
    "--founders",
    multiple=True,
    metavar="A,B,C",
    help="Verify the file starting from these founding members; repeat for each recovery.",
)
@click.option("--revoked", multiple=True, type=click.Path(path_type=Path), help="The CA's CRL (revoked.pem).")
@click.option("--allow-majority", is_flag=True, help="Accept majority quorums, for a cluster created by version 0.1.")
def evidence(
    *,
    file: Path,
    study: StudyName,
    out: Path | None,
    force: bool,
    founders: tuple[str, ...],
    revoked: tuple[Path, ...],
    allow_majority: bool,
) -> None:
    """Export an evidence file: who approved STUDY, and which members signed each model version.

    Anyone can verify the file offline, even years later, given the CA certificate and the founding members.
    """
    if not founders and (revoked or allow_majority):
        raise click.UsageError("--revoked and --allow-majority need --founders")
    root = (
        check.RootOfTrust([check.parse_names(value) for value in founders], revoked, allow_majority)
        if founders
        else None
    )
    path = out or Path(f"{study}-evidence.json")
    if path.exists() and not force:
        raise OperatorError(f"{path} already exists; use --force to overwrite it")
    config = load(file)
    with show_progress("collecting the signed entries"):
        write_atomically(path, NodeApi(config.state).evidence(study), 0o644, overwrite=force)
    options = [f"--founders={value}" for value in founders] + [f"--revoked={value}" for value in revoked]
    options += ["--allow-majority"] * allow_majority
    command = shlex.join(["python", check.__file__, str(path), str(config.identity.ca), *options])
    click.echo(f"{path} can be verified offline: {command}")
    try:
        with show_progress("verifying the signatures"):
            lines = check.check(path, config.identity.ca, [], root=root)
    except check.VerificationError as error:
        raise OperatorError(f"{path} failed verification: {error}") from None
    for line in lines:
        click.echo(line)
