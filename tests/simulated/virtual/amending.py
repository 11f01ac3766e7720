"""An operator's actions on amendments at virtual nodes, equivalent to ``p2pfl-node study amend``."""

from msgspec.structs import replace

from appliance.protocol.operator_requests import SetAmendment, SetApproval
from appliance.protocol.study import Amends
from tests.simulated.virtual.operators import allow, forbid, run_at_node, submit_request


def state_at(cluster, site, name):
    return cluster[site]._core.studies.by_name[name]


def amended(state, *, last=None, sites=None):
    """Return the settings of a study's next revision."""
    study = state.study
    amends = Amends(revision=len(state.revisions) + 1, first=study.first_digest, previous=study.digest)
    rounds = replace(study.rounds, last=last or study.rounds.last)
    privacy = replace(study.privacy, sites=sites or study.privacy.sites)
    return replace(study, amends=amends, rounds=rounds, privacy=privacy)


async def amend(cluster, site, name, **changes):
    """Propose an amendment at a site, which implies that site's approval. Raises OperatorError."""
    study = amended(state_at(cluster, site, name), **changes)
    allow(cluster, site, study)
    cluster.observer.amended.add(name)
    await run_at_node(cluster, site, cluster[site].amend_study(study))
    return study


async def decide(cluster, site, study, *, approves=True):
    """Approve or refuse these amended settings at a site. Raises OperatorError."""
    (allow if approves else forbid)(cluster, site, study)
    await submit_request(cluster, site, SetApproval(study.name, study.digest, approves))


async def withdraw(cluster, site, study):
    await submit_request(cluster, site, SetAmendment(study.name, study.digest, "withdraw"))
