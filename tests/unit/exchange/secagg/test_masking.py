"""Pairwise masks cancel in the sum and self masks don't; and the checks that an honest member makes before masking."""

import secrets

import numpy as np
import pytest

from appliance.common.errors import RemoteError
from appliance.exchange.secagg.masking import MaskAgreement, Masks, RingVector
from appliance.protocol.secagg_messages import Cohort
from tests.unit.exchange.secagg.sites import NO_BASE, agreed

FIVE = [f"node{number}" for number in range(5)]


def added(found: dict[str, MaskAgreement], members: list[str], count: int) -> RingVector:
    """Return the sum of the members' masks, over a vector of zeros."""
    total = np.zeros(count, np.uint32)
    for name in members:
        total += found[name].create_masks().apply(np.zeros(count, np.uint32))
    return total


def test_pairwise_masks_cancel_and_leave_only_self_masks() -> None:
    found = agreed(FIVE[:4], FIVE, 3)
    total = added(found, FIVE[:4], 1000)
    assert total.any()
    locks = Masks(subtracted=[found[name].seed for name in FIVE[:4]])
    assert not locks.apply(total).any()
    assert found["node4"].seed == b"", "it only holds shares"


def test_masks_of_different_cohorts_do_not_cancel() -> None:
    """An aggregator that announces different cohorts to different members gets noise, not a smaller sum."""
    ours, theirs = agreed(FIVE, FIVE, 3), agreed(FIVE[:3], FIVE, 3)
    mixed = {**{name: ours[name] for name in FIVE[:2]}, "node2": theirs["node2"]}
    total = added(mixed, FIVE[:3], 1000)
    locks = Masks(subtracted=[mixed[name].seed for name in FIVE[:3]])
    assert locks.apply(total).any()


def test_masks_can_be_created_only_once() -> None:
    """Two updates under the same masks would reveal their difference."""
    member = agreed(FIVE, FIVE, 3)["node0"]
    member.create_masks()
    with pytest.raises(ValueError, match="used"):
        member.create_masks()


def test_masking_requires_shares_from_every_member() -> None:
    roster = agreed(FIVE, FIVE, 3)["node0"].cohort
    members = {name: MaskAgreement(name, roster, 3, secrets.token_bytes) for name in FIVE}
    asking = members["node0"]
    for peer in FIVE[1:4]:
        answer = members[peer].handle_keys("node0", asking.advertisement)
        assert answer is not None
        asking.handle_share(peer, answer)
        asking.handle_keys(peer, members[peer].advertisement)
    assert asking.missing == ("node4",)
    with pytest.raises(ValueError, match="not ready"):
        asking.create_masks()


def test_share_from_other_cohort_cannot_be_decrypted() -> None:
    ours, theirs = (agreed(members, FIVE, 3)["node0"].cohort for members in (FIVE, FIVE[:3]))
    asking = MaskAgreement("node4", ours, 3, secrets.token_bytes)
    answer = MaskAgreement("node0", theirs, 3, secrets.token_bytes).handle_keys("node4", asking.advertisement)
    assert answer is not None
    with pytest.raises(RemoteError, match="can't be decrypted"):
        asking.handle_share("node0", answer)
    assert "node0" in asking.missing


def test_second_key_from_same_peer_is_rejected() -> None:
    found = agreed(FIVE, FIVE, 3)
    again = MaskAgreement("node1", found["node1"].cohort, 3, secrets.token_bytes)
    with pytest.raises(RemoteError, match="different keys"):
        found["node0"].handle_keys("node1", again.advertisement)
    assert found["node0"].handle_keys("node1", found["node1"].advertisement) == found["node0"].handle_keys(
        "node1", found["node1"].advertisement
    )


def test_masked_update_is_uniform_when_all_but_two_members_collude(monkeypatch: pytest.MonkeyPatch) -> None:
    """node0 and node1 are honest. The others know all self-mask seeds and all of their own pairwise keys."""
    found = agreed(FIVE, FIVE, 3)
    keys: dict[str, tuple[list[bytes], list[bytes]]] = {}
    for name, agreement in found.items():

        def remembered(added: list[bytes], subtracted: list[bytes], name: str = name) -> Masks:
            keys[name] = added, subtracted
            return Masks(added, subtracted)

        monkeypatch.setattr("appliance.exchange.secagg.masking.Masks", remembered)
        agreement.create_masks()
    known = {each.seed for each in found.values()} | {key for name in FIVE[2:] for kept in keys[name] for key in kept}
    unknown = [[key for key in kept if key not in known] for kept in keys["node0"]]
    assert [len(kept) for kept in unknown] == [1, 0], "only the key shared with node1 is unknown"
    seen = Masks(*unknown).apply(np.zeros(500_000, np.uint32))  # all zeros: the least random update
    counts = np.bincount(seen.view(np.uint8), minlength=256)
    expected = seen.nbytes / 256
    chi_square = ((counts - expected) ** 2 / expected).sum()
    assert 150 < chi_square < 400, "255 degrees of freedom: mean 255, standard deviation 23"


def test_cohort_id_differs_between_attempts() -> None:
    one = Cohort("c", "node0", 1, "loans", NO_BASE, 4, 1, "sha256:" + "0" * 64, ("node0",), ("node0",), ("node0",))
    other = Cohort("c", "node0", 1, "loans", NO_BASE, 4, 2, "sha256:" + "0" * 64, ("node0",), ("node0",), ("node0",))
    assert one.id != other.id
