"""Self-mask seeds come from their owners or from enough shares. Invalid shares are ignored and attributed."""

import msgspec

from appliance.common.model_metadata import MaskedSum
from appliance.exchange.secagg.masking import COMMITMENT_BYTES, seed_commitment
from appliance.exchange.secagg.unmasking import SeedRecovery
from appliance.protocol.secagg_messages import UnmaskShares
from tests.unit.exchange.secagg.sites import agreed, held_of

FIVE = [f"node{number}" for number in range(5)]
D = "sha256:" + "0" * 64


def opening(
    threshold: int = 3, *, sought: int | None = None
) -> tuple[SeedRecovery, dict[str, UnmaskShares], list[bytes]]:
    """``recovery_threshold``: the threshold used for recovery, if it differs from the one used for sharing."""
    found = agreed(FIVE, FIVE, threshold)
    locked = MaskedSum("loans", 4, 1, "node0", D, found["node0"].cohort_id, D, tuple(FIVE), tuple(FIVE), 5)
    unlocks = {
        name: UnmaskShares(locked.roster, each.seed, held_of(each).shares, bytes(32)) for name, each in found.items()
    }
    return SeedRecovery(locked, sought or threshold), unlocks, [found[name].seed for name in FIVE]


def test_majority_recovers_seeds_and_minority_does_not() -> None:
    found, unlocks, locks = opening()
    for name in ("node1", "node4"):
        found.add_shares(name, unlocks[name])
    assert found.seeds() is None
    found.add_shares("node2", unlocks["node2"])
    assert found.seeds() == locks


def test_seeds_shared_with_lower_threshold_are_recovered_at_that_threshold() -> None:
    """An earlier release committed the sum, and two of five sites were lost before it was unmasked."""
    found, unlocks, locks = opening(threshold=3, sought=4)
    for name in ("node1", "node2", "node4"):
        found.add_shares(name, unlocks[name])
    assert found.seeds() == locks


def test_invalid_share_is_ignored_and_holder_is_reported() -> None:
    found, unlocks, locks = opening()
    true = unlocks["node0"].shares[4]
    lies = (*unlocks["node0"].shares[:4], true[:COMMITMENT_BYTES] + bytes(66))
    found.add_shares("node0", msgspec.structs.replace(unlocks["node0"], shares=lies))
    for name in ("node1", "node2", "node3"):
        found.add_shares(name, unlocks[name])
    assert found.seeds() == locks
    assert found.faulty_holders == {"node0"}


def test_seed_that_differs_from_shared_one_is_ignored() -> None:
    found, unlocks, locks = opening()
    found.add_shares("node0", msgspec.structs.replace(unlocks["node0"], lock=bytes(32)))
    for name in ("node1", "node2"):
        found.add_shares(name, unlocks[name])
    assert found.seeds() == locks


def test_forged_seed_is_ignored_even_with_matching_own_commitment() -> None:
    found, unlocks, locks = opening()
    false, true = bytes(32), unlocks["node0"].shares[0]
    shares = (seed_commitment(false) + true[COMMITMENT_BYTES:], *unlocks["node0"].shares[1:])
    found.add_shares("node0", msgspec.structs.replace(unlocks["node0"], lock=false, shares=shares))
    for name in ("node1", "node2", "node3"):
        found.add_shares(name, unlocks[name])
    assert found.seeds() == locks


def test_shares_from_non_holders_are_ignored() -> None:
    found, unlocks, _ = opening()
    for name in ("node7", "node8", "node9"):
        found.add_shares(name, unlocks["node0"])
    assert found.seeds() is None
