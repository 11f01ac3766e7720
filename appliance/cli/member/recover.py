"""``p2pfl-node member recover``: forms a new cluster after a permanent loss of quorum."""

from pathlib import Path

import click
import msgspec

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.member_options import echo_wrapped
from appliance.cli.shared.options import config_option
from appliance.cluster.raft.disaster_recovery import RECOVERY_TERM_STEP
from appliance.common.absence_reasons import format_names
from appliance.config.cluster_file import ClusterFile, encode_file
from appliance.config.config import load
from appliance.node.membership.member_identity import PUBLIC_MODE
from appliance.system.files import write_atomically

_DRY_RUN_TEXT = """\
Nothing was changed. The cluster's other members are {others}. If enough of them can be restarted to elect a leader,
restart them instead: you do not need a new cluster.

Otherwise run this command on each surviving node and compare the first lines. The most up-to-date node has the highest
term or, within the same term, the highest entry. On that node only, run:

  p2pfl-node member recover --yes

"""
_LOST_SHARED_TEXT = """\
A node that is presumed lost but comes back would continue as a member of the old cluster. Revoke the certificates of
all lost nodes, or erase their state directories before they come back."""
_LOST_ANCHORED_TEXT = """\
The new cluster has a new fingerprint, and its evidence shows the recovery. Agree on it with the other survivors first:
each must join again. Lost nodes that come back would continue as the old cluster, which the new one does not trust."""
_DONE_TEXT = """\
{me} is now the only member of a new cluster with the state shown above. The replaced files are in {former}.

Some studies may be paused; study list shows them. Resume or roll back a study only once all survivors are back: a
second sum without a site can reveal its update.

"""
_NEXT_SHARED_TEXT = """\
Start {me}. Then add the other surviving nodes: see docs/operations/backup-and-recovery.md.

Tell your auditors: to verify later evidence, they must add --founders {me}."""
_NEXT_ANCHORED_TEXT = """\
Its fingerprint, to confirm with the other survivors and with auditors:

  {fingerprint}

Start {me}, and send the result of the first command to the other survivors. Each stops its node, runs the second, and
starts it. Then admit them one at a time, each with a majority of those admitted before.

  p2pfl-node member export
  p2pfl-node member join EXPORT
  p2pfl-node member add NAME.member.json

Give the export to your auditors too: later evidence does not verify without it. Earlier evidence still needs the
previous cluster file, so keep {previous}."""


@click.command(
    cls=Command,
    short_help="Form a new cluster after a permanent loss of quorum.",
    examples={"See how up to date this node is, without changing it": "p2pfl-node member recover"},
)
@config_option
@click.option("--yes", is_flag=True, help="Perform the recovery. Without it, this is a dry run.")
def recover(file: Path, yes: bool) -> None:
    """Start a new cluster from this stopped node's state, after a permanent loss of quorum.

    Without --yes, only print the node's log position and models, so that you can choose the most up-to-date node.
    """
    from appliance.node.membership.disaster_recovery import open_for_recovery  # noqa: PLC0415 - slow import that only this command needs
    from appliance.node.membership.joining import keep_copy  # noqa: PLC0415 - as above

    config = load(file)
    node_name = config.node
    with open_for_recovery(config) as pending:
        recovered = pending.recoverable
        term, index = recovered.end
        click.echo(f"{node_name} has the log up to term {term}, entry {index}")
        for name, study in recovered.studies.by_name.items():
            head = study.lineage.head
            model = "no model yet" if head is None else f"version {head.version}"
            click.echo(f"  {name}: {model}")

        if not yes:
            others = sorted(recovered.members.voters.keys() - {node_name})
            other_names = format_names(others) or "no other node"
            lost = _LOST_ANCHORED_TEXT if recovered.members.is_anchored else _LOST_SHARED_TEXT
            _echo_paragraphs(_DRY_RUN_TEXT.format(others=other_names) + lost)
            return

        backup_dir = pending.force_new_cluster()
        new_term = pending.term

    record = recovered.members.anchored_records.get(node_name)
    if record is None or config.cluster.file is None:
        text = _DONE_TEXT + _NEXT_SHARED_TEXT
        _echo_paragraphs(text.format(me=node_name, former=backup_dir))
        return

    founders = {node_name: msgspec.structs.replace(record, accepts_shared_ca=False)}
    cluster = ClusterFile(
        name=config.cluster.name, founders=founders, is_export=True, recovery=new_term // RECOVERY_TERM_STEP
    )
    previous = keep_copy(config.cluster.file)
    write_atomically(config.cluster.file, encode_file(cluster), PUBLIC_MODE)

    text = _DONE_TEXT + _NEXT_ANCHORED_TEXT
    _echo_paragraphs(text.format(me=node_name, former=backup_dir, fingerprint=cluster.fingerprint, previous=previous))


def _echo_paragraphs(text: str) -> None:
    for paragraph in text.split("\n\n"):
        click.echo()
        if paragraph.startswith(" "):
            click.echo(paragraph)
        else:
            echo_wrapped(paragraph)
