"""The problems of the cluster: its quorum, missing sites, and the members' hosts."""

from appliance.common.absence_reasons import SiteAbsence
from appliance.common.problems import CHECK_COMMAND, STATUS_COMMAND, Problem

_START_COMMAND = "systemctl start p2pfl-node"

NO_MEMBER = Problem(
    "no-member",
    "{local} is not a member of the cluster.",
    "Add it if it should participate. HOST is the address at which the others reach it.",
    "p2pfl-node member add {local} --host HOST",
    on="any other node",
)
NOT_ADMITTED = NO_MEMBER._replace(
    remedy="If it should participate, a majority of the members must admit its member file.",
    command="p2pfl-node member add {local}.member.json",
    on="the other nodes",
)
NO_QUORUM = Problem(
    "no-majority",
    "No quorum: {local} reaches {reached} of the {others} other nodes, and needs {needed}.",
    "Start {nodes}. If {they_are} already running, fix the network between {them} and {local}.{reasons}",
    service_command=_START_COMMAND,
    on="{nodes}",
)
NO_QUORUM_FAILED_PATHS = Problem(NO_QUORUM.kind, NO_QUORUM.message, "Fix its failed connections, listed below.", on="")
NO_QUORUM_REJECTED = NO_QUORUM_FAILED_PATHS._replace(remedy="Fix the reasons why the others reject it, listed below.")
NO_LEADER = Problem(
    "no-leader",
    "{local} reaches {reached} of the {others} other nodes, but no leader is elected.",
    "They may be unable to reach each other, or have lost log entries. Check the status of each node.",
    STATUS_COMMAND,
    on="each node",
)
FEW_RELAYS = Problem(
    "one-way",
    "{local} and {node} reach each other only through {relays}.",
    "Open the mesh port of one more site, or they lose contact if {relays} {fail}.",
    on="",
)

# --- missing sites ----------------------------------------------------------------------------------------------------

_MISSING = "{node} is missing: {reason}."
SITE_DOWN = Problem(
    "site-down",
    "{node} is down.",
    "{cause}Start {node}. If it is running, its status shows the peers it cannot reach.",
    service_command=_START_COMMAND,
)
SITE_CUT_OFF = Problem(
    "site-down",
    "{leader} cannot reach {node}, but {local} can.",
    "Fix the network between {leader} and {node}.",
    STATUS_COMMAND,
)
SITE_PATH_FAILS = Problem("site-down", "{node} is unreachable.", "See the failed connection to {node}.")
SITE_MISSING = Problem(
    "site-missing", _MISSING, "The cause is unknown to this node. Check the status of {node}.", STATUS_COMMAND
)
ABSENCES: dict[SiteAbsence | None, Problem] = {
    "stopped": Problem("site-stopped", _MISSING, "Restart {node} when it is ready to participate.", "", _START_COMMAND),
    "unreachable": Problem(
        "site-unreachable",
        _MISSING,
        "Check for a firewall, a wrong address or clock skew, starting on {node}.",
        CHECK_COMMAND,
    ),
    "disk": Problem(
        "site-disk",
        _MISSING,
        "Free up disk space on {node}. It resumes automatically.",
        "df -h",
        "df -h /var/lib/p2pfl-node",
    ),
    "storage": Problem(
        "site-storage",
        _MISSING,
        "Check {node} for disk errors, and check the owner of its state directory.",
        CHECK_COMMAND,
    ),
    "trainer": Problem(
        "site-trainer",
        _MISSING,
        "Start the trainer on {node}. Its log shows why it exited.",
        "p2pfl-node trainer",
        "systemctl restart p2pfl-trainer",
    ),
    "task": Problem(
        "site-task",
        _MISSING,
        "The error is only shown on {node}, because it may contain private data.",
        STATUS_COMMAND,
        "journalctl -u p2pfl-trainer",
    ),
    "approval": Problem(
        "site-approval",
        _MISSING,
        "Review the study on {node}, and approve or refuse it there.",
        "p2pfl-node study show {active_study}",
    ),
    "privacy": Problem(
        "site-privacy",
        _MISSING,
        "Training continues without {node}. Its operator can raise data.NAME.epsilon in node.toml.",
    ),
    "late": Problem(
        "site-late",
        _MISSING,
        "Find out why {node} is slow, or increase rounds.deadline_s in the next study.",
        STATUS_COMMAND,
    ),
    "restoring": SITE_MISSING._replace(
        remedy="It takes part again by itself. If this lasts, see its status, or remove it."
    ),
}
"""The problem for each unplanned absence, other than that of a node that is down."""

# --- hosts ------------------------------------------------------------------------------------------------------------

LOW_DISK = ABSENCES["disk"]._replace(
    kind="low-disk",
    message="The disk of {node} has only {megabytes} MB left.",
    remedy="Free up disk space on {node} before it runs out.",
)
OTHER_CLUSTER_NAME = Problem(
    "cluster-name",
    "{node} uses the cluster name {name}, but the others use {usual_name}.",
    "Correct cluster.name in its node.toml and restart it. Until then, the others reject its messages.",
)
CLUSTER_NAMES_DIFFER = Problem(
    "cluster-name",
    "The nodes disagree on the cluster name: {names}.",
    "Set the same cluster.name in every node.toml, and restart the nodes that you change.",
    on="",
)
CLOCK_SKEWED = Problem(
    "clock",
    "The clock of {node} is {offset} {ahead_or_behind} the others.",
    "Correct it and enable time synchronization. Certificates and training hours depend on it.",
    "timedatectl",
)
CLOCKS_DIFFER = Problem(
    "clock",
    "The clocks of {nodes} differ by {offset}.",
    "This node cannot tell which is correct. Compare them with a trusted time source.",
    "timedatectl",
    on="each of them",
)
CERTIFICATE_EXPIRES = Problem(
    "certificate",
    "The certificate of {node} {expires}.",
    "Create a signing request, have the CA sign it, and install the certificate. No restart is needed.",
    "p2pfl-node pki renew",
)
AUTHORITY_EXPIRES = Problem(
    "authority",
    "The cluster's CA certificate {expires}. All node certificates expire with it.",
    "Plan a CA rotation with all sites now.",
    "p2pfl-node pki show",
    on="any node",
)
OWN_AUTHORITY_EXPIRES = Problem(
    "authority",
    "A CA certificate of {member} {expires}. Its node certificate expires with it.",
    "For an intermediate CA, renew the node certificate under its successor. For the root, replace the trust anchor.",
    "p2pfl-node pki show",
    on="{member}",
)
