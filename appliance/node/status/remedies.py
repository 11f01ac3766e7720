"""Remedies for missing sites and node faults, with the command to run.

``systemctl`` and ``journalctl`` are only suggested for nodes that run as the installed service. There is no way to know
how other nodes were started.
"""

from typing import NamedTuple

from appliance.common.absence_reasons import Absence
from appliance.common.ids import NodeName
from appliance.sdk.views.status import Status


class Remedy(NamedTuple):
    """Advice for an operator. ``{node}`` is replaced by the affected node, and ``{study}`` by the active study.

    Attributes:
        advice: one or two sentences.
        command: the command to run on the node.
        service_command: the command to run instead if the node is an installed service.
    """

    advice: str
    command: str = ""
    service_command: str = ""


START_COMMAND = "systemctl start p2pfl-node"
STATUS_COMMAND = "p2pfl-node status"
CHECK_COMMAND = "p2pfl-node check"
PEER_CHECK_COMMAND = "p2pfl-node check --peers"
DISK_FREE_COMMAND = "df -h /var/lib/p2pfl-node"
NODE_LOG_COMMAND = "journalctl -u p2pfl-node -p warning"
TRAINER_LOG_COMMAND = "journalctl -u p2pfl-trainer"

ABSENCE_REMEDIES: dict[Absence, Remedy] = {
    "down": Remedy("Start {node}. If it is running, its status shows the peers it cannot reach.", "", START_COMMAND),
    "stopped": Remedy("Restart {node} when it is ready to participate.", "", START_COMMAND),
    "unreachable": Remedy("Check for a firewall, a wrong address or clock skew, starting on {node}.", CHECK_COMMAND),
    "disk": Remedy("Free up disk space on {node}. It resumes automatically.", "df -h", DISK_FREE_COMMAND),
    "storage": Remedy("Check {node} for disk errors, and check the owner of its state directory.", CHECK_COMMAND),
    "trainer": Remedy(
        "Start the trainer on {node}. Its log shows why it exited.",
        "p2pfl-node trainer",
        "systemctl restart p2pfl-trainer",
    ),
    "task": Remedy(
        "The error is only shown on {node}, because it may contain private data.", STATUS_COMMAND, TRAINER_LOG_COMMAND
    ),
    "approval": Remedy("Review the study on {node}, and approve or refuse it there.", "p2pfl-node study show {study}"),
    "privacy": Remedy("Training continues without {node}. Its operator can raise data.NAME.epsilon in node.toml."),
    "late": Remedy("Find out why {node} is slow, or increase rounds.deadline_s in the next study.", STATUS_COMMAND),
}
"""The remedy for each unplanned absence reason."""
UNKNOWN_ABSENCE_REMEDY = Remedy("The cause is unknown to this node. Check the status of {node}.", STATUS_COMMAND)

FAULT_REMEDIES = {
    "training": Remedy(
        "See the trainer's log for the full error. {node} retries automatically.", "", TRAINER_LOG_COMMAND
    ),
    "checkpoint": Remedy(
        "Check the disk of {node}. Without a checkpoint, a restart repeats the round's training.",
        "df -h",
        DISK_FREE_COMMAND,
    ),
    "task": Remedy("Fix the task or its data. The trainer on {node} retries automatically.", "", TRAINER_LOG_COMMAND),
    "state": Remedy("Check the disk of {node} and the owner of its state directory.", CHECK_COMMAND),
    "trainer": ABSENCE_REMEDIES["trainer"],
    "copy": Remedy(""),
    "equivocation": Remedy(
        "That node is faulty or compromised. Have its operator check it, or remove it. It gets no further shards.",
        "p2pfl-node member remove NODE",
    ),
    "data": Remedy("Training continues with this data. Only {node} shows this warning.", CHECK_COMMAND),
    "metrics": Remedy(
        "The sum does not show which site. Ask all operators to check their nodes and any custom training code."
    ),
    "members": Remedy(
        "Set cluster.members in the node.toml of {node} to the nodes in p2pfl-node member list, plus {node} itself. "
        "Then restart {node}.",
    ),
    "membership": Remedy("The leader retries automatically. See the pending requests.", "p2pfl-node member list"),
    "trust anchor": Remedy("Correct it on {node}.", CHECK_COMMAND),
    "migration": Remedy("Until then, the shared CA stays in effect.", "p2pfl-node member list"),
    "revocation list": Remedy(""),
    "address": Remedy(""),
    "signing": Remedy(
        "Meanwhile one failure fewer is tolerated. If it persists, force an election.", "p2pfl-node resign"
    ),
    "validation": Remedy("If too few members sign, they elect a new leader. If this recurs, check the leader's log."),
    "study": Remedy("Fix the file named by studies.first. {node} retries automatically.", CHECK_COMMAND),
}
"""The remedy for each fault area, the prefix of a message in ``Status.faults``.

The advice is empty if the message already includes a remedy, as for "copy" (two processes with one node identity).
"""
DEFAULT_FAULT_REMEDY = Remedy("See the log of {node} for details.", "", NODE_LOG_COMMAND)


def remedy_command(status: Status, node: NodeName, remedy: Remedy) -> str:
    """Return the remedy's command for a node, depending on whether it runs as a systemd service.

    If the node has not reported that, assume that it runs in the same way as this node.
    """
    reported = [status.nodes[name].is_service for name in (node, status.node) if name in status.nodes]
    is_service = next((flag for flag in reported if flag is not None), False)
    return (remedy.service_command if is_service and remedy.service_command else remedy.command).format(
        node=node, study=next((study.name for study in status.studies if study.state == "training"), "NAME")
    )
