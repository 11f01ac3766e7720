"""The faults of the node itself. Each has an area, which names the affected component, and the kind ``fault-AREA``."""

from appliance.common.problems import CHECK_COMMAND, STATUS_COMMAND, Problem
from appliance.common.problems.cluster import ABSENCES

KIND_PREFIX = "fault-"
_TRAINER_LOG_COMMAND = ABSENCES["task"].service_command
_LIST_COMMAND = "p2pfl-node member list"
_FINALIZE_COMMAND = "p2pfl-node member finalize"
_CHECK_PEERS_COMMAND = f"{CHECK_COMMAND} --peers"


def _error_fault(
    area: str, remedy: str, command: str = "", service_command: str = "", line: str = "{reason}"
) -> Problem:
    return Problem(
        kind=KIND_PREFIX + area,
        message="{node}: " + line,
        remedy=remedy,
        command=command,
        service_command=service_command,
        line=line,
    )


def _fault_with_advice(
    area: str, finding: str, advice: str = "", command: str = "", *, subject: str = "{node}: ", separator: str = "; "
) -> Problem:
    """Return a fault whose line includes its remedy and its command."""
    line = finding
    remedy = ""
    if advice:
        line += separator + advice
        remedy = advice[0].upper() + advice[1:] + "."
    if command:
        line += f": {command}"

    return Problem(kind=KIND_PREFIX + area, message=subject + finding, remedy=remedy, command=command, line=line)


OTHER_ERROR = _error_fault(
    area="{area}", remedy="See the log of {node} for details.", service_command="journalctl -u p2pfl-node -p warning"
)
ERRORS = {
    "training": _error_fault(
        area="training",
        remedy="See the trainer's log for the full error. {node} retries automatically.",
        service_command=_TRAINER_LOG_COMMAND,
    ),
    "checkpoint": _error_fault(
        area="checkpoint",
        remedy="Check the disk of {node}. Without a checkpoint, a restart repeats the round's training.",
        command=ABSENCES["disk"].command,
        service_command="df -h /var/lib/p2pfl-trainer",
    ),
    "evaluation": _error_fault(
        area="evaluation",
        remedy="{node} still trains, but the study's metrics lack it. See the trainer's log for the full error.",
        service_command=_TRAINER_LOG_COMMAND,
    ),
    "hang": _error_fault(
        area="hang",
        remedy="Give the stacks to the study's author. A program that only waits, as for a batch job, can finish, and "
        "gets that long in later rounds. To restart a program that still hangs, pause and resume its study.",
        service_command=_TRAINER_LOG_COMMAND,
    ),
    "task": _error_fault(
        area="task",
        remedy="Fix the task or its data. The trainer on {node} retries automatically.",
        service_command=_TRAINER_LOG_COMMAND,
    ),
    "trainer": ABSENCES["trainer"]._replace(kind="fault-trainer", message="No trainer is connected."),
    "state": _error_fault(
        area="state", remedy="Check the disk of {node} and the owner of its state directory.", command=CHECK_COMMAND
    ),
    "study": _error_fault(
        area="study", remedy="Fix the file named by studies.first. {node} retries automatically.", command=CHECK_COMMAND
    ),
    "equivocation": _error_fault(
        area="equivocation",
        remedy="That node is faulty or compromised. Have its operator check it, or remove it. It gets no further "
        "shards.",
        command="p2pfl-node member remove NODE",
    ),
    "metrics": Problem(
        kind="fault-metrics",
        message="A site sent invalid evaluation statistics, so metrics are missing.",
        remedy="The sum does not show which site. Ask all operators to check their nodes and any custom training code.",
        on="",
    ),
}
"""The problem for an error in each area. All other areas have ``OTHER_ERROR``."""
UNSERVED_STUDY = _fault_with_advice(
    area="trainer",
    finding="no program serves this study ({study})",
    advice="the programs at this site request only other studies' work, so start this study's program, or p2pfl-node "
    "trainer",
)
SANDBOX_ADVICE = (
    "systemd omits all of a unit's mounts if one is denied. With SELinux, ausearch -m avc shows the denial. In a "
    "container, systemd needs CAP_SYS_ADMIN."
)
NO_SANDBOX = _error_fault(
    area="sandbox",
    remedy=f"{SANDBOX_ADVICE} Correct the cause, and restart the trainer.",
    service_command="systemctl restart p2pfl-trainer",
    line="the trainer runs without its file system sandbox, so /home and /tmp are not hidden from a study's code",
)
TRAINING_DISK_FULL = ABSENCES["disk"]._replace(kind="fault-training", message=OTHER_ERROR.message)
TABLE_TOO_LARGE = "out of memory: the study's table needs more than the trainer may use (MemoryMax)"
TRAINING_MEMORY = _error_fault(
    area="training",
    remedy="Export fewer rows or columns, or give the trainer of {node} more memory and restart it.",
    service_command="systemctl edit p2pfl-trainer",
)
TRAINING_UNACCOUNTED = _error_fault(
    area="training",
    remedy="Have the study's author correct its code. To take {node} out of the study, refuse it there.",
    command="p2pfl-node study refuse NAME",
)
EPSILON_FELL = _error_fault(
    area="epsilon",
    remedy="The study's privacy guarantee is unknown. Stop it, and start one with a Task, or with code that saves its "
    "accountant.",
    command="p2pfl-node study stop NAME",
)
HUNG_DISK = _error_fault(
    area="disk",
    remedy="Check that disk, and the kernel's log. {node} takes part again as soon as the write returns.",
    command="dmesg",
    line="the disk of {directory} does not complete a small write, so this node counts as down",
)
SUSPECT_DATA = Problem(
    kind="fault-data",
    message="The data of {node} may be wrong. {findings}",
    remedy="{advice} Training continues with this data. Only {node} shows this warning.",
    command=CHECK_COMMAND,
)
RUNNING_TWICE = _fault_with_advice(
    area="copy",
    finding="{nodes} {are} running twice, causing disconnects",
    advice="the node's directory was copied to another machine; stop the copy, and give it its own name and key",
    subject="",
    separator=": ",
)

# --- consensus --------------------------------------------------------------------------------------------------------

OTHER_VOTERS = _error_fault(
    area="members",
    remedy="Set cluster.members in the node.toml of {node} to the nodes in p2pfl-node member list, plus {node} itself. "
    "Then restart {node}.",
    line="{leader} reports voters that differ from cluster.members",
)
NOT_SIGNING = _error_fault(
    area="signing",
    remedy="Meanwhile one failure fewer is tolerated. If it persists, force an election.",
    command="p2pfl-node resign",
    line="this node entered a later term in a failed election, and signs nothing until the next election",
)
ENTRY_REJECTED = _error_fault(
    area="validation",
    remedy="If too few members sign, they elect a new leader. If this recurs, check the leader's log.",
    line="this node is not signing entry {index} from leader {leader}: {reason}",
)
NOT_COMMITTING = _error_fault(
    area="commit",
    remedy="Too few members have accepted it, so nothing advances. Check the status and the log of each node.",
    command=STATUS_COMMAND,
    line="the consensus log does not commit entry {index}",
)._replace(on="each node")
LOST_ENTRIES = _fault_with_advice(
    area="log of {node}",
    finding="it was rolled back from entry {previous} to entry {current}",
    advice="its directory was erased, or restored from an old copy. The leader will replicate the missing entries. If "
    "there is no leader, start the nodes that are down",
    subject="The log of {node}: ",
    separator=": ",
)._replace(on="")
CONFLICTING_VOTES = _fault_with_advice(
    area="log of {node}",
    finding="the node has signed conflicting votes",
    advice="Either it is Byzantine, or an old copy of its state directory was started. Compare p2pfl-node model list "
    "on all nodes: if they differ, the lineage has forked",
    subject="The log of {node}: ",
    separator=". ",
)._replace(on="")

# --- membership -------------------------------------------------------------------------------------------------------

_RESTORED = "this node was restored from a backup, and does not vote until the others have made it a learner."
_RESTORED_ADVICE = (
    "That needs a leader. If this lasts although other members have a leader, join with a new export from one of them."
)


def _restored(advice: str) -> Problem:
    return Problem(
        kind="fault-restore",
        message="{node}: " + _RESTORED,
        remedy=f"{advice} Test the connections with:",
        command=_CHECK_PEERS_COMMAND,
        line=f"{_RESTORED} {advice} Test the connections with {_CHECK_PEERS_COMMAND}",
    )


RESTORED = _restored(_RESTORED_ADVICE)
RESTORED_ALONE = _restored(
    f"{_RESTORED_ADVICE} It reaches no other voter. If they are gone for good, as when this node became the only "
    "voter after its backup, stop it and run member recover."
)
_RESTORE_LIMIT = "{node} has reached the limit of {limit} restores, and can't vote"
RESTORE_LIMIT_OWN_ANCHOR = _fault_with_advice(
    area="restore",
    finding=_RESTORE_LIMIT,
    advice="a majority of the members must replace its trust anchor",
    command="p2pfl-node member create --replace",
)
RESTORE_LIMIT_SHARED_CA = _fault_with_advice(
    area="restore",
    finding=_RESTORE_LIMIT,
    advice="the others must remove it, and add it again",
    command="p2pfl-node member remove NODE",
)
CHANGE_BLOCKED = _error_fault(
    area="membership",
    remedy="The leader retries automatically. See the pending requests.",
    command=_LIST_COMMAND,
    line="a requested membership change can't take effect: {reason}",
)
WRONG_PORT = _fault_with_advice(
    area="address",
    finding="the other members dial port {port}, on which this node does not listen",
    advice="Set network.listen, or run p2pfl-node member update --host {host} --mesh-port {port}; then restart it",
    separator=". ",
)
UPGRADE_WAITS = Problem(
    kind="fault-upgrade",
    message="{node} trains nothing until all members run this release. Behind or down: {members}.",
    remedy="Install this release there, and start the node. The leader then commits the upgrade. Remove a member that "
    "is lost.",
    line="the upgrade waits for {members}",
)
UPGRADE_ENDS_STUDIES = Problem(
    kind="fault-upgrade",
    message="{node} trains nothing until the upgrade, which would end {studies}.",
    remedy="Such a study keeps its models and results. To finish it instead, go back to the earlier release. To end "
    "it, commit the upgrade.",
    command=_FINALIZE_COMMAND,
    line=f"the upgrade would end {{studies}}; to commit it: {_FINALIZE_COMMAND}",
)
UPGRADE_IS_DUE = Problem(
    kind="fault-upgrade",
    message="{node} trains nothing until the leader has committed the upgrade.",
    remedy="That takes seconds. If it lasts, ask for the upgrade, which shows the cause.",
    command=_FINALIZE_COMMAND,
    line="the leader has not committed the upgrade yet",
)
MIGRATION_WAITS = Problem(
    kind="fault-migration",
    message="{node}: the move to own trust anchors waits for a command.",
    remedy="Until then, the shared CA stays in effect.",
    command="p2pfl-node member {step}",
    line="the move to own trust anchors waits for: p2pfl-node member {step}",
)
MIGRATION_OTHER_MEMBERS = _fault_with_advice(
    area="migration",
    finding="the cluster file lists {listed}, but the members are {members}",
    advice="make a new one",
    command="p2pfl-node member found --help",
)
MIGRATION_OTHER_FILE = _fault_with_advice(
    area="migration", finding="{nodes} joined with another cluster file", advice="compare the fingerprints"
)._replace(command=_LIST_COMMAND)

# --- certificates -----------------------------------------------------------------------------------------------------


def _anchor_fault(finding: str, command: str = "", advice: str = "") -> Problem:
    """Return a fault of the member's trust anchor, with a default remedy and a default command."""
    fault = _fault_with_advice(
        "trust anchor", finding, advice, command, subject="The trust anchor of {node}: ", separator=". "
    )
    return fault._replace(remedy=fault.remedy or "Correct it on {node}.", command=command or CHECK_COMMAND)


NO_SHARED_IDENTITY = _anchor_fault("the cluster has a shared CA, but {reason}")
NO_CLUSTER_FILE = _anchor_fault(
    finding="the members have their own trust anchors, but node.toml has no cluster.file",
    command="p2pfl-node member join",
)
OTHER_ANCHOR = _anchor_fault(
    finding="the cluster has another one for this member, which does not certify this node's certificate",
    command="p2pfl-node member add --replace FILE",
    advice="If you had it replaced, join with a new export and restart: p2pfl-node member join FILE. Otherwise a "
    "majority can replace it",
)
NEW_INTERMEDIATE = _anchor_fault(
    finding="the cluster has not committed the intermediate CA of this node's certificate",
    command="p2pfl-node member create --replace",
    advice="If this lasts, run p2pfl-node pki install again, which names the cause. Otherwise a majority must "
    "replace the anchor",
)
CRL_TOO_LARGE = _anchor_fault(
    "a CRL in its ca.pem is larger than {limit} bytes, so the other members do not receive it"
)
NO_CONSENSUS_KEY = _anchor_fault(
    finding="this node lacks the member's consensus key, so it can't vote", command="p2pfl-node member update --new-key"
)
SHARED_CRL_EXPIRES = _fault_with_advice(
    area="revocation list",
    finding="of the shared CA {expires}, and after that the nodes reject each other",
    advice="have the CA issue a new one, and put it into ca.pem on every node",
    subject="{node}: the revocation list ",
)
OWN_CRL_EXPIRES = _fault_with_advice(
    area="revocation list",
    finding="of this member's CA {expires}, but stays in effect",
    advice="to pass on later revocations, put the CA's current one into pki/member/ca.pem",
    subject="{node}: the revocation list ",
)
FILE_EXPIRES = Problem(
    kind="fault-{owner} certificate", message="", line="{path} expires in {days} days; see p2pfl-node pki renew --help"
)
"""It has no message, because the problems ``certificate`` and ``authority`` report the expiry in more detail."""
