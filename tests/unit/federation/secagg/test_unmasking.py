"""Self-mask seeds come from their owners or from enough shares. Invalid shares are ignored and attributed."""

import msgspec

from appliance.federation.secagg.masking import COMMITMENT_BYTES, seed_commitment
from appliance.federation.secagg.unmasking import SeedRecovery
from appliance.protocol.model_metadata import MaskedSum
from appliance.protocol.secagg_messages import UnmaskShares
from tests.unit.federation.secagg.sites import cohort_secrets, run_agreement

FIVE = [f"node{number}" for number in range(5)]
DIGEST = "sha256:" + "0" * 64


def make_recovery(
    threshold: int = 3, *, recovery_threshold: int | None = None
) -> tuple[SeedRecovery, dict[str, UnmaskShares], list[bytes]]:
    """``recovery_threshold``: the threshold used for recovery, if it differs from the one used for sharing."""
    agreements = run_agreement(FIVE, FIVE, threshold)
    masked_sum = MaskedSum(
        "loans", 4, 1, "node0", DIGEST, agreements["node0"].cohort_id, DIGEST, tuple(FIVE), tuple(FIVE), 5
    )
    messages = {
        name: UnmaskShares(masked_sum.roster, each.seed, cohort_secrets(each).shares, bytes(32))
        for name, each in agreements.items()
    }
    return SeedRecovery(masked_sum, recovery_threshold or threshold), messages, [agreements[name].seed for name in FIVE]


def test_majority_recovers_seeds_and_minority_does_not() -> None:
    recovery, messages, seeds = make_recovery()
    for name in ("node1", "node4"):
        recovery.add_shares(name, messages[name])
    assert recovery.seeds() is None
    recovery.add_shares("node2", messages["node2"])
    assert recovery.seeds() == seeds


def test_seeds_shared_with_lower_threshold_are_recovered_at_that_threshold() -> None:
    """An earlier release committed the sum, and two of five sites were lost before it was unmasked."""
    recovery, messages, seeds = make_recovery(threshold=3, recovery_threshold=4)
    for name in ("node1", "node2", "node4"):
        recovery.add_shares(name, messages[name])
    assert recovery.seeds() == seeds


def test_invalid_share_is_ignored_and_holder_is_reported() -> None:
    recovery, messages, seeds = make_recovery()
    genuine = messages["node0"].shares[4]
    forged_shares = (*messages["node0"].shares[:4], genuine[:COMMITMENT_BYTES] + bytes(66))
    recovery.add_shares("node0", msgspec.structs.replace(messages["node0"], shares=forged_shares))
    for name in ("node1", "node2", "node3"):
        recovery.add_shares(name, messages[name])
    assert recovery.seeds() == seeds
    assert recovery.faulty_holders == {"node0"}


def test_seed_that_differs_from_shared_one_is_ignored() -> None:
    recovery, messages, seeds = make_recovery()
    recovery.add_shares("node0", msgspec.structs.replace(messages["node0"], lock=bytes(32)))
    for name in ("node1", "node2"):
        recovery.add_shares(name, messages[name])
    assert recovery.seeds() == seeds


def test_forged_seed_is_ignored_even_with_matching_own_commitment() -> None:
    recovery, messages, seeds = make_recovery()
    forged_seed, genuine = bytes(32), messages["node0"].shares[0]
    shares = (seed_commitment(forged_seed) + genuine[COMMITMENT_BYTES:], *messages["node0"].shares[1:])
    recovery.add_shares("node0", msgspec.structs.replace(messages["node0"], lock=forged_seed, shares=shares))
    for name in ("node1", "node2", "node3"):
        recovery.add_shares(name, messages[name])
    assert recovery.seeds() == seeds


def test_shares_from_non_holders_are_ignored() -> None:
    recovery, messages, _ = make_recovery()
    for name in ("node7", "node8", "node9"):
        recovery.add_shares(name, messages["node0"])
    assert recovery.seeds() is None
