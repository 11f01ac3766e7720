"""The catalogue of all mutations."""

from tests.security.mutations.anchors import ANCHORS
from tests.security.mutations.elections import ELECTIONS
from tests.security.mutations.log_rollback import LOG_ROLLBACK
from tests.security.mutations.members import MEMBERS
from tests.security.mutations.replication import REPLICATION
from tests.security.mutations.secagg import SECAGG
from tests.security.mutations.secrecy import SECRECY
from tests.security.mutations.signatures import SIGNATURES
from tests.security.mutations.site_work import SITE_WORK

MUTATIONS = (
    *ELECTIONS,
    *SIGNATURES,
    *REPLICATION,
    *MEMBERS,
    *ANCHORS,
    *LOG_ROLLBACK,
    *SECRECY,
    *SECAGG,
    *SITE_WORK,
)
