"""Remedies for missing sites and node faults, with the command to run.

``systemctl`` and ``journalctl`` are only suggested for nodes that run as the installed service. There is no way to know
how other nodes were started.
"""

from typing import NamedTuple

from appliance.common.absence import Absence
from appliance.common.ids import NodeName
from appliance.operator.views import Status


class Remedy(NamedTuple):
    """Advice for an operator. ``{node}`` is replaced by the affected node, and ``{study}`` by the active study.

    Attributes:
        advice: one or two sentences.
        command: the command to run on the node.
        service_command: the command to run instead if the node is an installed service.
    """

    todo: str
    command: str = ""
    of_service: str = ""


START = "systemctl start p2pfl-node"
STATUS = "p2pfl-node status"
CHECK = "p2pfl-node check"
FREE = "df -h /var/lib/p2pfl-node"
READ_LOG = "journalctl -u p2pfl-node -p warning"
READ_TRAINER = "journalctl -u p2pfl-trainer"

ABSENCES: dict[Absence, Remedy] = {
    "down": Remedy("Start {node}. If it is running, its status shows the peers it cannot reach.", "", START),
    "stopped": Remedy("Restart {node} when it is ready to participate.", "", START),
    "unreachable": Remedy("Check for a firewall, a wrong address or clock skew, starting on {node}.", CHECK),
    "disk": Remedy("Free up disk space on {node}. It resumes automatically.", "df -h", FREE),
    "storage": Remedy("Check {node} for disk errors, and check the owner of its state directory.", CHECK),
    "trainer": Remedy(
        "Start the trainer on {node}. Its log shows why it exited.",
        "p2pfl-node trainer",
        "systemctl restart p2pfl-trainer",
    ),
    "task": Remedy("The error is only shown on {node}, because it may contain private data.", STATUS, READ_TRAINER),
    "approval": Remedy("Review the study on {node}, and approve or refuse it there.", "p2pfl-node study show {study}"),
    "privacy": Remedy("Training continues without {node}. Its operator can raise data.NAME.epsilon in node.toml."),
    "late": Remedy("Find out why {node} is slow, or increase rounds.deadline_s in the next study.", STATUS),
}
"""The remedy for each unplanned absence reason."""
UNKNOWN = Remedy("The cause is unknown to this node. Check the status of {node}.", STATUS)

FAULTS = {
    "training": Remedy("See the trainer's log for the full error. {node} retries automatically.", "", READ_TRAINER),
    "checkpoint": Remedy(
        "Check the disk of {node}. Without a checkpoint, a restart repeats the round's training.", "df -h", FREE
    ),
    "task": Remedy("Fix the task or its data. The trainer on {node} retries automatically.", "", READ_TRAINER),
    "state": Remedy("Check the disk of {node} and the owner of its state directory.", CHECK),
    "trainer": ABSENCES["trainer"],
    "copy": Remedy(""),
    "members": Remedy(
        "Set cluster.members in the node.toml of {node} to the nodes in p2pfl-node member list, plus {node} itself. "
        "Then restart {node}.",
    ),
    "signing": Remedy(
        "Meanwhile one failure fewer is tolerated. If it persists, force an election.", "p2pfl-node resign"
    ),
    "validation": Remedy("If too few members sign, they elect a new leader. If this recurs, check the leader's log."),
    "study": Remedy("Fix the file named by studies.first. {node} retries automatically.", CHECK),
}
"""The remedy for each fault area. The advice is empty if the fault message already includes a remedy."""
LOG = Remedy("See the log of {node} for details.", "", READ_LOG)


def of_machine(status: Status, node: NodeName, cure: Remedy) -> str:
    """Return the remedy's command for a node. If it has not reported how it runs, assume that it runs like this one."""
    known = [status.nodes[name].is_service for name in (node, status.node) if name in status.nodes]
    is_service = next((said for said in known if said is not None), False)
    return (cure.of_service if is_service and cure.of_service else cure.command).format(
        node=node, study=next((study.name for study in status.studies if study.state == "training"), "NAME")
    )
