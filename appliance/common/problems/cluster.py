"""The problems of the cluster: its quorum, missing sites, and the members' hosts."""

from appliance.common.absence_reasons import SiteAbsence
from appliance.common.problems import CHECK_COMMAND, STATUS_COMMAND, Problem

_START_COMMAND = "systemctl start p2pfl-node"

NO_MEMBER = Problem(
    kind="no-member",
    message="{local} is not a member of the cluster.",
    remedy="Add it if it should participate. HOST is the address at which the others reach it.",
    command="p2pfl-node member add {local} --host HOST",
    on="any other node",
)
NOT_ADMITTED = NO_MEMBER._replace(
    remedy="If it should participate, a majority of the members must admit its member file.",
    command="p2pfl-node member add {local}.member.json",
    on="the other nodes",
)
NO_QUORUM = Problem(
    kind="no-majority",
    message="No quorum: {local} reaches {reached} of the {others} other nodes, and needs {needed}.",
    remedy="Start {nodes}. If {they_are} already running, fix the network between {them} and {local}.{reasons}",
    service_command=_START_COMMAND,
    on="{nodes}",
)
NO_QUORUM_FAILED_PATHS = Problem(
    kind=NO_QUORUM.kind, message=NO_QUORUM.message, remedy="Fix its failed connections, listed below.", on=""
)
NO_QUORUM_REJECTED = NO_QUORUM_FAILED_PATHS._replace(remedy="Fix the reasons why the others reject it, listed below.")
NO_LEADER = Problem(
    kind="no-leader",
    message="{local} reaches {reached} of the {others} other nodes, but no leader is elected.",
    remedy="They may be unable to reach each other, or have lost log entries. Check the status of each node.",
    command=STATUS_COMMAND,
    on="each node",
)
FEW_RELAYS = Problem(
    kind="one-way",
    message="{local} and {node} reach each other only through {relays}.",
    remedy="Open the mesh port of one more site, or they lose contact if {relays} {fail}.",
    on="",
)

# --- missing sites ----------------------------------------------------------------------------------------------------

_MISSING = "{node} is missing: {reason}."
SITE_DOWN = Problem(
    kind="site-down",
    message="{node} is down.",
    remedy="{cause}Start {node}. If it is running, its status shows the peers it cannot reach.",
    service_command=_START_COMMAND,
)
SITE_SILENT = SITE_DOWN._replace(
    remedy="{node} is connected, but sends no consensus message, as when its disk hangs. Check its status.",
    command=STATUS_COMMAND,
    service_command="",
)
SITE_SILENT_RAFTOS = SITE_SILENT._replace(
    remedy="{node} is connected, but no consensus message arrives. Check its status, its disk, its UDP port "
    "(consensus_port) and its consensus.raftos_secret."
)
SITE_CUT_OFF = Problem(
    kind="site-down",
    message="{leader} cannot reach {node}, but {local} can.",
    remedy="Fix the network between {leader} and {node}.",
    command=STATUS_COMMAND,
)
SITE_PATH_FAILS = Problem(
    kind="site-down", message="{node} is unreachable.", remedy="See the failed connection to {node}."
)
SITE_MISSING = Problem(
    kind="site-missing",
    message=_MISSING,
    remedy="The cause is unknown to this node. Check the status of {node}.",
    command=STATUS_COMMAND,
)
ABSENCES: dict[SiteAbsence | None, Problem] = {
    "stopped": Problem(
        kind="site-stopped",
        message=_MISSING,
        remedy="Restart {node} when it is ready to participate.",
        command="",
        service_command=_START_COMMAND,
    ),
    "unreachable": Problem(
        kind="site-unreachable",
        message=_MISSING,
        remedy="Check for a firewall, a wrong address or clock skew, starting on {node}.",
        command=CHECK_COMMAND,
    ),
    "disk": Problem(
        kind="site-disk",
        message=_MISSING,
        remedy="Free up space on {node} (see p2pfl-node study files). It then resumes.",
        command="df -h",
        service_command="df -h /var/lib/p2pfl-node",
    ),
    "storage": Problem(
        kind="site-storage",
        message=_MISSING,
        remedy="Check {node} for disk errors, and check the owner of its state directory.",
        command=CHECK_COMMAND,
    ),
    "trainer": Problem(
        kind="site-trainer",
        message=_MISSING,
        remedy="Start the trainer on {node}. Its log shows why it exited.",
        command="p2pfl-node trainer",
        service_command="systemctl restart p2pfl-trainer",
    ),
    "task": Problem(
        kind="site-task",
        message=_MISSING,
        remedy="The error is only shown on {node}, because it may contain private data.",
        command=STATUS_COMMAND,
        service_command="journalctl -u p2pfl-trainer",
    ),
    "no-step": Problem(
        kind="site-no-step",
        message=_MISSING,
        remedy="The cause and its remedy are only shown on {node}. It tries again in the next round, or "
        "once the study is paused and resumed.",
        command=STATUS_COMMAND,
    ),
    "approval": Problem(
        kind="site-approval",
        message=_MISSING,
        remedy="Review the study on {node}, and approve or refuse it there.",
        command="p2pfl-node study show {active_study}",
    ),
    "privacy": Problem(
        kind="site-privacy",
        message=_MISSING,
        remedy="Training continues without {node}. If the data's epsilon in node.toml is the limit, its operator can "
        "raise it.",
    ),
    "late": Problem(
        kind="site-late",
        message=_MISSING,
        remedy="Find out why {node} is slow, or raise rounds.deadline_s in the next study. rounds.max_training_s "
        "helps only while the work advances: a script without optimizer steps must call work.progress.",
        command=STATUS_COMMAND,
    ),
    "restoring": SITE_MISSING._replace(
        remedy="It takes part again by itself. If this lasts, see its status, or remove it."
    ),
}
"""The problem for each reason of an unplanned absence, except the reason ``down``."""
BUDGET_BLOCKS_STUDY = ABSENCES["privacy"]._replace(
    remedy="The study {active_study} can't continue without {node}. If the data's epsilon in node.toml is the "
    "limit, its operator can raise it, and reload. Otherwise, stop the study.",
    command="p2pfl-node study stop {active_study}",
)

# --- hosts ------------------------------------------------------------------------------------------------------------

LOW_DISK = ABSENCES["disk"]._replace(
    kind="low-disk",
    message="The disk of {node} has only {megabytes} MB left.",
    remedy="Free up space on {node} (see p2pfl-node study files) before it runs out.",
)
OTHER_CLUSTER_NAME = Problem(
    kind="cluster-name",
    message="{node} uses the cluster name {name}, but the others use {usual_name}.",
    remedy="Correct cluster.name in its node.toml and restart it. Until then, the others reject its messages.",
)
CLUSTER_NAMES_DIFFER = Problem(
    kind="cluster-name",
    message="The nodes disagree on the cluster name: {names}.",
    remedy="Set the same cluster.name in every node.toml, and restart the nodes that you change.",
    on="",
)
CLOCK_SKEWED = Problem(
    kind="clock",
    message="The clock of {node} is {offset} {ahead_or_behind} the others.",
    remedy="Correct it and enable time synchronization. Certificates and training hours depend on it.",
    command="timedatectl",
)
CLOCKS_DIFFER = Problem(
    kind="clock",
    message="The clocks of {nodes} differ by {offset}.",
    remedy="This node cannot tell which is correct. Compare them with a trusted time source.",
    command="timedatectl",
    on="each of them",
)
CERTIFICATE_EXPIRES = Problem(
    kind="certificate",
    message="The certificate of {node} {expires}.",
    remedy="Create a signing request, have the CA sign it, and install the certificate. No restart is needed.",
    command="p2pfl-node pki renew",
)
AUTHORITY_EXPIRES = Problem(
    kind="authority",
    message="The cluster's CA certificate {expires}. All node certificates expire with it.",
    remedy="Plan a CA rotation with all sites now.",
    command="p2pfl-node pki show",
    on="any node",
)
OWN_AUTHORITY_EXPIRES = Problem(
    kind="authority",
    message="A CA certificate of {member} {expires}. Its node certificate expires with it.",
    remedy="For an intermediate CA, renew the node certificate under its successor. For the root, replace the trust "
    "anchor.",
    command="p2pfl-node pki show",
    on="{member}",
)
