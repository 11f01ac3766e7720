"""All mutations."""

from tests.mutations.elections import ELECTIONS
from tests.mutations.losses import LOSSES
from tests.mutations.members import MEMBERS
from tests.mutations.replication import REPLICATION
from tests.mutations.secrecy import SECRECY
from tests.mutations.signatures import SIGNATURES
from tests.mutations.sums import SUMS

MUTATIONS = (
    *ELECTIONS,
    *SIGNATURES,
    *REPLICATION,
    *MEMBERS,
    *LOSSES,
    *SECRECY,
    *SUMS,
)
