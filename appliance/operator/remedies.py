"""What to do about a missing site or a fault, and which command to type on which machine.

``systemctl`` and ``journalctl`` only work for installed services. Only their operators know how other nodes are
started.
"""

from typing import NamedTuple

from appliance.common.absence import Absence
from appliance.common.ids import NodeName
from appliance.operator.views import Status


class Remedy(NamedTuple):
    """What to do. ``{node}`` stands for the node, ``{study}`` for the study that trains.

    Attributes:
        todo: one or two sentences.
        command: what to type on the node.
        of_service: what to type instead if the node is an installed service.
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
    "down": Remedy("Start {node}. If it runs, its own status says whom it can't reach, and why.", "", START),
    "stopped": Remedy("Start {node} again when it may take part.", "", START),
    "unreachable": Remedy("A firewall, a wrong address or a wrong clock may be the cause. Begin on {node}.", CHECK),
    "disk": Remedy("Free space on the disk of {node}. It goes on by itself.", "df -h", FREE),
    "storage": Remedy("Find out on {node} whether the disk fails, or who owns the state folder.", CHECK),
    "trainer": Remedy(
        "Start the trainer of {node}. Its log says why it ended.",
        "p2pfl-node trainer",
        "systemctl restart p2pfl-trainer",
    ),
    "task": Remedy("Only {node} itself says what is wrong, since that may quote its data.", STATUS, READ_TRAINER),
    "approval": Remedy("Look at the study on {node}, and approve or refuse it there.", "p2pfl-node study show {study}"),
    "privacy": Remedy("The others train without {node}. Its operator may allow more: data.NAME.epsilon in node.toml."),
    "late": Remedy("Find out what slows {node} down, or give the next study a longer rounds.deadline_s.", STATUS),
}
"""For each reason for a site to be missing that is a problem."""
UNKNOWN = Remedy("This node does not know why. {node} itself may.", STATUS)

FAULTS = {
    "training": Remedy("The whole error is in the trainer's log. {node} tries again by itself.", "", READ_TRAINER),
    "checkpoint": Remedy(
        "Check the disk of {node}. Without a checkpoint, a restart trains the round from its beginning.", "df -h", FREE
    ),
    "task": Remedy("Mend the task or its data. The trainer of {node} tries again by itself.", "", READ_TRAINER),
    "state": Remedy("Check the disk of {node} and who owns its state folder.", CHECK),
    "trainer": ABSENCES["trainer"],
    "copy": Remedy(""),
    "members": Remedy(
        "Make cluster.members in the node.toml of {node} those of p2pfl-node member list, and {node} itself. Then "
        "restart {node}.",
    ),
    "signing": Remedy("Until then one node fewer may fail. If this lasts, start an election.", "p2pfl-node resign"),
    "validation": Remedy("If too few members sign, they elect another leader. If this repeats, read the leader's log."),
    "study": Remedy("Mend the file that studies.first names. {node} tries again by itself.", CHECK),
}
"""For each part of a node that reports faults. A cure has no sentence if the fault itself says what to do."""
LOG = Remedy("The log of {node} says more.", "", READ_LOG)


def of_machine(status: Status, node: NodeName, cure: Remedy) -> str:
    """Return the cure's command for a node. A node that hasn't said how it runs is assumed to run like this one."""
    known = [status.nodes[name].is_service for name in (node, status.node) if name in status.nodes]
    is_service = next((said for said in known if said is not None), False)
    return (cure.of_service if is_service and cure.of_service else cure.command).format(
        node=node, study=next((study.name for study in status.studies if study.state == "training"), "NAME")
    )
