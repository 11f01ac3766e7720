"""All mutations."""

from tests.mutations.elections import ELECTIONS
from tests.mutations.log_rollback import LOSSES
from tests.mutations.members import MEMBERS
from tests.mutations.replication import REPLICATION
from tests.mutations.secagg import SUMS
from tests.mutations.secrecy import SECRECY
from tests.mutations.signatures import SIGNATURES

MUTATIONS = (
    *ELECTIONS,
    *SIGNATURES,
    *REPLICATION,
    *MEMBERS,
    *LOSSES,
    *SECRECY,
    *SUMS,
)
