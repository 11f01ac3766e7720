"""The catalogue of all mutations."""

from tests.mutations.anchors import ANCHORS
from tests.mutations.elections import ELECTIONS
from tests.mutations.log_rollback import LOG_ROLLBACK
from tests.mutations.members import MEMBERS
from tests.mutations.replication import REPLICATION
from tests.mutations.secagg import SECAGG
from tests.mutations.secrecy import SECRECY
from tests.mutations.signatures import SIGNATURES

MUTATIONS = (
    *ELECTIONS,
    *SIGNATURES,
    *REPLICATION,
    *MEMBERS,
    *ANCHORS,
    *LOG_ROLLBACK,
    *SECRECY,
    *SECAGG,
)
