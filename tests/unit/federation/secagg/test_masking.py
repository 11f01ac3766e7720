"""Pairwise masks cancel in the sum and self masks don't; and the checks that an honest member makes before masking."""

import secrets

import numpy as np
import pytest

from appliance.aggregation.wide_ring import Words
from appliance.common.errors import RemoteError
from appliance.federation.secagg.masking import MaskAgreement, Masks
from appliance.protocol.secagg_messages import Cohort
from tests.unit.federation.secagg.sites import NO_BASE, run_agreement

FIVE = [f"node{number}" for number in range(5)]


def sum_masks(agreements: dict[str, MaskAgreement], members: list[str], count: int) -> Words:
    """Return the sum of the members' masks, over a vector of zeros."""
    total = np.zeros(count, np.uint32)
    for name in members:
        total += agreements[name].create_masks().apply(np.zeros(count, np.uint32))
    return total


def test_pairwise_masks_cancel_and_leave_only_self_masks() -> None:
    agreements = run_agreement(FIVE[:4], FIVE, 3)
    total = sum_masks(agreements, FIVE[:4], 1000)
    assert total.any()
    self_masks = Masks(subtracted=[agreements[name].seed for name in FIVE[:4]])
    assert not self_masks.apply(total).any()
    assert agreements["node4"].seed == b"", "it only holds shares"


def test_masks_of_different_cohorts_do_not_cancel() -> None:
    """An aggregator that announces different cohorts to different members gets noise, not a smaller sum."""
    ours, theirs = run_agreement(FIVE, FIVE, 3), run_agreement(FIVE[:3], FIVE, 3)
    mixed = {**{name: ours[name] for name in FIVE[:2]}, "node2": theirs["node2"]}
    total = sum_masks(mixed, FIVE[:3], 1000)
    self_masks = Masks(subtracted=[mixed[name].seed for name in FIVE[:3]])
    assert self_masks.apply(total).any()


def test_masks_can_be_created_only_once() -> None:
    """Two updates under the same masks would reveal their difference."""
    member = run_agreement(FIVE, FIVE, 3)["node0"]
    member.create_masks()
    with pytest.raises(ValueError, match="used"):
        member.create_masks()


def test_range_masks_can_be_created_only_once_and_differ_from_the_masks_of_the_update() -> None:
    member, zeros = run_agreement(FIVE, FIVE, 3)["node0"], np.zeros(100, np.uint32)
    range_mask = member.create_range_masks().apply(zeros)
    with pytest.raises(ValueError, match="used"):
        member.create_range_masks()
    pairwise_mask = Masks(subtracted=[member.seed]).apply(member.create_masks().apply(zeros))
    assert not np.array_equal(range_mask, pairwise_mask)


def test_masking_requires_shares_from_every_member() -> None:
    cohort = run_agreement(FIVE, FIVE, 3)["node0"].cohort
    members = {name: MaskAgreement(name, cohort, 3, secrets.token_bytes) for name in FIVE}
    requester = members["node0"]
    for peer in FIVE[1:4]:
        share = members[peer].handle_keys("node0", requester.advertisement)
        assert share is not None
        requester.handle_share(peer, share)
        requester.handle_keys(peer, members[peer].advertisement)
    assert requester.missing == ("node4",)
    with pytest.raises(ValueError, match="not ready"):
        requester.create_masks()


def test_share_from_other_cohort_cannot_be_decrypted() -> None:
    ours, theirs = (run_agreement(members, FIVE, 3)["node0"].cohort for members in (FIVE, FIVE[:3]))
    requester = MaskAgreement("node4", ours, 3, secrets.token_bytes)
    share = MaskAgreement("node0", theirs, 3, secrets.token_bytes).handle_keys("node4", requester.advertisement)
    assert share is not None
    with pytest.raises(RemoteError, match="can't be decrypted"):
        requester.handle_share("node0", share)
    assert "node0" in requester.missing


def test_second_key_from_same_peer_is_rejected() -> None:
    agreements = run_agreement(FIVE, FIVE, 3)
    rekeyed = MaskAgreement("node1", agreements["node1"].cohort, 3, secrets.token_bytes)
    with pytest.raises(RemoteError, match="different keys"):
        agreements["node0"].handle_keys("node1", rekeyed.advertisement)
    assert agreements["node0"].handle_keys("node1", agreements["node1"].advertisement) == agreements[
        "node0"
    ].handle_keys("node1", agreements["node1"].advertisement)


def test_masked_update_is_uniform_when_all_but_two_members_collude(monkeypatch: pytest.MonkeyPatch) -> None:
    """node0 and node1 are honest. The others know all self-mask seeds and all of their own pairwise keys."""
    agreements = run_agreement(FIVE, FIVE, 3)
    keys: dict[str, tuple[list[bytes], list[bytes]]] = {}
    for name, agreement in agreements.items():

        def recording_masks(added: list[bytes], subtracted: list[bytes], name: str = name) -> Masks:
            keys[name] = added, subtracted
            return Masks(added, subtracted)

        monkeypatch.setattr("appliance.federation.secagg.masking.Masks", recording_masks)
        agreement.create_masks()
    known = {each.seed for each in agreements.values()} | {
        key for name in FIVE[2:] for group in keys[name] for key in group
    }
    unknown = [[key for key in group if key not in known] for group in keys["node0"]]
    assert [len(group) for group in unknown] == [1, 0], "only the key shared with node1 is unknown"
    seen = Masks(*unknown).apply(np.zeros(500_000, np.uint32))  # all zeros: the least random update
    counts = np.bincount(seen.view(np.uint8), minlength=256)
    expected = seen.nbytes / 256
    chi_square = ((counts - expected) ** 2 / expected).sum()
    assert 150 < chi_square < 400, "255 degrees of freedom: mean 255, standard deviation 23"


def test_cohort_id_differs_between_attempts() -> None:
    one = Cohort("c", "node0", 1, "loans", NO_BASE, 4, 1, "sha256:" + "0" * 64, ("node0",), ("node0",), ("node0",))
    other = Cohort("c", "node0", 1, "loans", NO_BASE, 4, 2, "sha256:" + "0" * 64, ("node0",), ("node0",), ("node0",))
    assert one.id != other.id
