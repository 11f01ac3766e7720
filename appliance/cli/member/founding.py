"""``p2pfl-node member found``, ``join`` and ``export``: the commands that write and read cluster files."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click
import msgspec

from appliance.cli.shared.help_layout import Command, Section
from appliance.cli.shared.member_options import (
    confirm_fingerprint,
    echo_members,
    echo_step,
    echo_wrapped,
    fingerprint_option,
    reporting_file_errors,
)
from appliance.cli.shared.options import FILE, PROGRAM, SiteData, config_argument, config_option
from appliance.cluster.mesh.proxy_settings import load_proxy, read_proxy_credentials
from appliance.cluster.raft.membership import Membership, check_size
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.shell import format_command
from appliance.common.toml_text import Value
from appliance.common.wrapping import format_warning
from appliance.config.cluster_file import ClusterFile, encode_file, read_cluster_file, read_member_file
from appliance.config.config import load
from appliance.config.toml import parse_toml, read_config_text
from appliance.node.membership.identities import verify_cluster_file
from appliance.node.membership.member_addresses import find_address_error
from appliance.node.membership.member_config import KeyPath
from appliance.node.membership.member_identity import PUBLIC_MODE, find_own_name
from appliance.protocol.members import MemberRecord, parse_address
from appliance.protocol.settings import PROXY_FROM_ENVIRONMENT, ClusterName, Data, Network, SourceName
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.sdk.client import NodeApi
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.system.files import write_atomically

if TYPE_CHECKING:
    from appliance.node.membership.joining import Join

_out_option = click.option("--out", type=FILE, help="The file to write.  [default: CLUSTER.cluster.json]")


@click.command(
    cls=Command,
    short_help="Combine member files into a cluster file.",
    examples={
        "Write loans.cluster.json from the member files in a directory": (
            "p2pfl-node member found loans founders/*.member.json"
        )
    },
)
@click.argument("cluster")
@click.argument("files", metavar="FILE...", type=FILE, nargs=-1, required=True)
@_out_option
@config_option
@reporting_file_errors()
def found(cluster: str, files: tuple[Path, ...], out: Path | None, file: Path) -> None:
    """Combine the founders' member files into the cluster file of CLUSTER.

    Anybody can do this. It needs no key, and gives no rights. A FILE that is not in the current directory is taken
    from that of node.toml, where member create writes it.
    """
    _validate_cluster_name(cluster)
    records = _read_founders(files, config_dir=file.parent)

    founded = ClusterFile(name=cluster, founders=records, protocol=PROTOCOL_VERSION)
    verify_cluster_file(founded)
    check_size(founded.latest)
    addresses = {name: parse_address(record.address) for name, record in records.items()}
    if problem := find_address_error(addresses):
        raise OperatorError(f"{problem}. To correct an address, its owner runs p2pfl-node member create again")

    out = _write_cluster_file(founded, out)
    echo_members(founded.latest.anchored_records)
    _echo_cluster(founded)
    _warn_of_low_tolerance(founded.latest)
    text = f"Send {out} to all members, and confirm the fingerprint with each by telephone. Each then runs:"
    echo_step(text, "member", "join", out.name, is_local=False)


def _validate_cluster_name(cluster: str) -> None:
    try:
        msgspec.convert(cluster, ClusterName)
    except msgspec.ValidationError:
        raise OperatorError(
            f"the cluster name {cluster!r} must be 1 to 64 letters, digits, dots, hyphens or underscores"
        ) from None
    if cluster.endswith(".json") or "\n" in cluster:
        raise click.UsageError(f"{cluster!r} is not a name: the cluster's name comes before the member files")


def _read_founders(files: tuple[Path, ...], config_dir: Path) -> dict[NodeName, MemberRecord]:
    """Read member files. A file that is not in the current directory is taken from ``config_dir``."""
    records: dict[NodeName, MemberRecord] = {}
    paths: dict[NodeName, Path] = {}
    for given in files:
        path = given
        if not given.exists() and os.path.exists(config_dir / given):
            path = config_dir / given

        member = read_member_file(path)
        if member.name in records:
            raise OperatorError(f"{paths[member.name]} and {path} are both for {member.name}; names must be unique")
        records[member.name] = msgspec.structs.replace(member.record, accepts_shared_ca=False)
        paths[member.name] = path
    return records


def _warn_of_low_tolerance(membership: Membership) -> None:
    count = len(membership.voters)
    if not membership.max_faulty:
        stops = "" if count > membership.quorum else " and stops if one is down"
        text = f"a cluster of {count} tolerates no Byzantine member{stops}. To tolerate one, found it with four."
        click.echo(format_warning(text), err=True)

    addresses = {name: parse_address(membership.address(name)) for name in membership.voters}
    listening = [name for name, address in addresses.items() if not address.is_outbound_only]
    if count > 1 and len(listening) == 1:
        text = f"only {listening[0]} accepts connections, so the cluster stops whenever it is down."
        text += " Ask a second member to repeat member create with --host."
        click.echo(format_warning(text), err=True)


def _write_cluster_file(file: ClusterFile, out: Path | None) -> Path:
    """Write a cluster file, and return its path. It may replace only an earlier file of the same cluster."""
    out = out or Path(f"{file.name}.cluster.json")
    if out.exists() and not _may_replace(out, file):
        raise OperatorError(
            f"{out}: exists with other content, and is never overwritten", remedy="move it, or use --out"
        )

    write_atomically(out, encode_file(file), PUBLIC_MODE)
    return out


def _may_replace(path: Path, file: ClusterFile) -> bool:
    """Return whether ``path`` is a file of the same cluster as ``file``. Only an export may replace an export."""
    try:
        previous = read_cluster_file(path)
        if previous.fingerprint != file.fingerprint:
            return False
    except OperatorError:
        return False
    return file.is_export or not previous.is_export


def _echo_cluster(file: ClusterFile, own: NodeName = "") -> None:
    """Print the cluster's members and fingerprint. It covers only the founders, so an export lists each member's."""
    if file.is_export:
        echo_members(file.latest.anchored_records, own)
        click.echo()

    names = ", ".join(sorted(file.latest.names))
    echo_wrapped(f"Cluster {file.name}: {names}")
    click.echo(f"  fingerprint  {file.fingerprint}")


@click.command(
    cls=Command,
    short_help="Write the cluster file, with all membership changes.",
    examples={"Write the file that a new member needs": "p2pfl-node member export --out loans.cluster.json"},
)
@config_option
@_out_option
@reporting_file_errors()
def export(file: Path, out: Path | None) -> None:
    """Write the running cluster's file: its founders, and each signed membership change since.

    New members join with it, as do nodes that have lost their state.
    """
    api = NodeApi(load(file).state)
    exported = msgspec.json.decode(api.cluster_file(), type=ClusterFile)

    out = _write_cluster_file(exported, out)
    _echo_cluster(exported)
    echo_step(f"{out} has no secret. A node joins with it:", "member", "join", out.name, is_local=False)


@click.command(
    cls=Command,
    short_help="Configure this node with a cluster file.",
    examples={
        "Join with a table that studies will know as loans": (
            "p2pfl-node member join loans.cluster.json --data loans=table:/srv/loans.csv"
        )
    },
    sections=[
        Section(title="Trust and data", names=["--fingerprint", "--data", "--id", "--accept"]),
        Section(title="Network", names=["--listen", "--proxy", "--proxy-credentials"]),
    ],
)
@config_option
@click.argument("cluster_file", type=FILE)
@fingerprint_option
@click.option(
    "--data",
    metavar="[NAME=]SOURCE",
    multiple=True,
    help="A dataset of this site: digits, mnist:PATH, table:FILE, images:DIR, or a plain DIR for scripts. "
    "Studies know it as NAME, by default its kind, such as table or directory.",
)
@click.option(
    "--id",
    "ids",
    metavar="[NAME=]COLUMN",
    multiple=True,
    help="The column that identifies a person in the dataset NAME, or in every table of --data. Leave COLUMN empty if "
    "there is none.",
)
@click.option(
    "--accept",
    type=click.Choice(["all", "ask"]),
    help="Studies that may use this site's data: all, or those that its operator approves.  [default: ask]",
)
@click.option(
    "--proxy",
    metavar="URL",
    help="Make all connections through this HTTP CONNECT proxy. The value environment takes the proxy from "
    "HTTPS_PROXY.",
)
@click.option("--proxy-credentials", type=FILE, metavar="FILE", help="A file with USER:PASSWORD for the proxy.")
@click.option("--listen", metavar="HOST:PORT", help="The address to listen on, if not the one in the member file.")
@click.option("--state", type=FILE, help="The state directory.  [default: the package's, or state beside node.toml]")
@reporting_file_errors()
def join(
    *,
    file: Path,
    cluster_file: Path,
    fingerprint: str | None,
    data: tuple[str, ...],
    ids: tuple[str, ...],
    accept: str | None,
    proxy: str | None,
    proxy_credentials: Path | None,
    listen: str | None,
    state: Path | None,
) -> None:
    """Verify CLUSTER_FILE, and write this node's configuration once you have confirmed its fingerprint.

    On a node with a shared CA, this begins the migration to own trust anchors. On a node that has joined before, it
    installs a newer export. Nothing is deleted.
    """
    from appliance.node.membership.joining import Join  # noqa: PLC0415 - slow import that only this command needs

    cluster = read_cluster_file(cluster_file)
    try:
        verify_cluster_file(cluster)
    except OperatorError as error:
        raise OperatorError(f"{cluster_file}: {error}; do not use it") from None
    _check_proxy(proxy, proxy_credentials)

    values: dict[KeyPath, Value] = {}
    if state is not None:
        values[("state",)] = str(state.absolute())
    if accept is not None:
        values["studies", "accept"] = accept
    if proxy is not None:
        values["network", "proxy"] = proxy
    if proxy_credentials is not None:
        values["network", "proxy_credentials"] = str(proxy_credentials.absolute())
    if listen is not None:
        values["network", "listen"] = listen
    values.update(_parse_data(data, file))
    values.update(_parse_ids(ids, values))

    plan = Join(file, cluster, values)
    _confirm_join(plan, cluster, fingerprint)
    for line in plan.apply():
        click.echo(line)
    _echo_steps_after_join(plan, cluster)


def _confirm_join(plan: "Join", cluster: ClusterFile, fingerprint: str | None) -> None:
    _echo_cluster(cluster, plan.own_member_file.name)
    if plan.abandons_log:
        text = (
            f"{plan.state_dir} has the state of another cluster, which will be moved aside. Continue only if that was "
            "a trial, or if its members have agreed on a recovery: this file's signatures do not prove that."
        )
        click.echo(format_warning(text), err=True)

    if fingerprint is not None or not plan.has_known_fingerprint:
        question = "Have all members confirmed this fingerprint, for example by telephone?"
        confirm_fingerprint(cluster.fingerprint, fingerprint, question)


def _echo_steps_after_join(plan: "Join", cluster: ClusterFile) -> None:
    if not plan.identity.is_replacement and find_own_name(plan.identity.directory, is_replacement=True):
        text = "this file does not have your new trust anchor, so the old one stays in use; ask for a newer export."
        click.echo(format_warning(text), err=True)
    if not plan.has_data:
        click.echo(format_warning("this site has no data yet; repeat this with --data, or edit node.toml."), err=True)

    if plan.is_migration:
        text = (
            "Restart the node, one site at a time. When all have, the shared CA admits nobody. To see who is missing:"
        )
        echo_step(text, "member", "list")
    elif plan.writes_new_config:
        _echo_start_step(plan)
    elif plan.abandons_log:
        click.echo("Start the node.")
    else:
        click.echo("Restart the node.")

    own_name = plan.own_member_file.name
    if own_name not in cluster.latest.names:
        echo_members({own_name: plan.own_member_file.record}, own=own_name)
        text = f"{own_name} is not a member in this file. A majority must confirm its fingerprint, and run:"
        echo_step(text, "member", "add", f"{own_name}.member.json", is_local=False)


def _echo_start_step(plan: "Join") -> None:
    if plan.state_dir == INSTALLED_STATE_DIR:
        echo_step("Test the path to the other members:", "check", "--peers")
        echo_step("Then start the node: systemctl enable --now p2pfl-node, or", "run")
    else:
        click.echo(f"Start the node: {PROGRAM} run{config_argument()}")


def _check_proxy(proxy: str | None, credentials: Path | None) -> None:
    if proxy is not None and "@" in proxy:
        raise click.UsageError("other users can read node.toml: give the proxy's password with --proxy-credentials")
    if proxy not in (None, PROXY_FROM_ENVIRONMENT):
        load_proxy(Network(proxy=proxy), variables={})
    if credentials is not None:
        read_proxy_credentials(credentials, "--proxy-credentials")


def _parse_data(options: tuple[str, ...], file: Path) -> dict[KeyPath, Value]:
    """Return the keys of the node.toml ``file`` that the --data options set."""
    values: dict[KeyPath, Value] = {}
    names = set()
    for option in options:
        given_name, text = _split_data_option(option)
        source, path = SiteData().convert(text, param=None, ctx=None)
        dataset = Data(source=cast(SourceName, source), path=path)
        name = given_name or dataset.default_name
        if name in names:
            example = format_command(["--data", f"NAME={text}"])
            raise click.UsageError(f"two datasets are called {name}; name them: {example}")
        names.add(name)

        # A plain directory has the default source, whose name would mislead. It only has to replace another one.
        if not dataset.is_plain_directory or _has_dataset(file, name):
            values["data", name, "source"] = source
        if path is not None:
            values["data", name, "path"] = str(path.absolute())
            if not os.path.exists(path):  # in a container, only the trainer has the data
                click.echo(format_warning(f"{path} was not found here; the trainer will need it."), err=True)
    return values


def _has_dataset(file: Path, name: str) -> bool:
    if not file.exists():
        return False
    datasets = parse_toml(read_config_text(file), file).get("data")
    return isinstance(datasets, dict) and name in datasets


def _parse_ids(options: tuple[str, ...], given: dict[KeyPath, Value]) -> dict[KeyPath, Value]:
    """Return the keys of node.toml that the --id options set. ``given`` has those of --data."""
    sources = {path[1]: value for path, value in given.items() if path[-1] == "source"}
    values: dict[KeyPath, Value] = {}
    for option in options:
        name, _, column = option.rpartition("=")
        tables = [dataset for dataset, source in sources.items() if source == "table" and name in ("", dataset)]
        if not tables:
            example = format_command(["--data", f"{name or 'NAME'}=table:FILE"])
            raise click.UsageError(f"--id {option} needs its table: {example}")
        for table in tables:
            values["data", table, "id"] = column or False
    return values


def _split_data_option(option: str) -> tuple[str, str]:
    """Split ``[NAME=]SOURCE`` into the name, which may be empty, and the source, whose path may contain "="."""
    before_path, _, _ = option.partition(":")
    before_path, _, _ = before_path.partition("/")
    if "=" not in before_path:
        return "", option
    name, _, source = option.partition("=")
    return name, source
