"""Selects the files of all studies that a node retains, and the order in which it downloads the missing ones."""

from appliance.common.ids import Digest
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.settings import Models


def retained_models(studies: Studies, policy: Models) -> frozenset[Digest]:
    """Return the digests of the models, the bundles and any masked sum that a node retains on disk."""
    index = studies.index
    digests = {*index.bundles, *index.unused_initials, *index.finished_models(policy)}
    if studies.masked_sum is not None:
        digests.add(studies.masked_sum.digest)

    for state in studies.unfinished():
        if state.initial.base and state.study.is_summing:
            digests.add(state.initial.base)
        if state.lineage.head is None:
            digests.add(state.initial.digest)
        else:
            digests |= state.retained_models(policy)
    return frozenset(digests)


def waiting_initial_models(studies: Studies) -> tuple[Digest, ...]:
    """Return the initial models of the studies that have not begun. At first, only the starting node has them."""
    return tuple(state.initial.digest for state in studies.unfinished() if state.lineage.head is None)


def ranked_models(studies: Studies, policy: Models, *, with_finished: bool = True) -> list[Digest]:
    """Return the digests of the models to retain: initial models, each study's best and newest, then the rest."""
    states = list(studies.by_name.values()) if with_finished else studies.unfinished()
    begun = [state for state in reversed(states) if state.lineage.head is not None]

    digests = list(waiting_initial_models(studies))
    for state in begun:
        lineage = state.lineage
        if lineage.best is not None:
            best, _ = lineage.best
            digests.append(best.digest)
        newest = lineage.models[-1]
        digests.append(newest.digest)

    for state in begun:
        retained = state.retained_models(policy)
        digests.extend(sorted(retained))
    return list(dict.fromkeys(digests))  # without duplicates


def base_models(studies: Studies) -> frozenset[Digest]:
    """Return the digests of the models from which the studies continue."""
    bases = [state.lineage.head or state.initial for state in studies.unfinished()]
    return studies.index.finished_bases.union(base.digest for base in bases)
