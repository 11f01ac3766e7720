"""Pair masks cancel out, locks don't; and what an honest member refuses before it masks anything."""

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


def test_what_is_left_of_all_masks_are_the_locks() -> None:
    found = agreed(FIVE[:4], FIVE, 3)
    total = added(found, FIVE[:4], 1000)
    assert total.any()
    locks = Masks(subtracted=[found[name].seed for name in FIVE[:4]])
    assert not locks.apply(total).any()
    assert found["node4"].seed == b"", "it only holds shares"


def test_members_that_were_told_different_rosters_share_no_masks() -> None:
    """A leader that tells each member another roster gets noise, not a smaller sum."""
    ours, theirs = agreed(FIVE, FIVE, 3), agreed(FIVE[:3], FIVE, 3)
    mixed = {**{name: ours[name] for name in FIVE[:2]}, "node2": theirs["node2"]}
    total = added(mixed, FIVE[:3], 1000)
    locks = Masks(subtracted=[mixed[name].seed for name in FIVE[:3]])
    assert locks.apply(total).any()


def test_with_one_key_only_one_update_is_masked() -> None:
    """Two updates under the same masks would give away their difference."""
    member = agreed(FIVE, FIVE, 3)["node0"]
    member.create_masks()
    with pytest.raises(ValueError, match="used"):
        member.create_masks()


def test_nothing_is_masked_before_every_member_has_dealt_its_shares() -> None:
    roster = agreed(FIVE, FIVE, 3)["node0"].cohort
    members = {name: MaskAgreement(name, roster, 3, secrets.token_bytes) for name in FIVE}
    asking = members["node0"]
    for peer in FIVE[1:4]:
        answer = members[peer].handle_keys("node0", asking.advertisement)
        assert answer is not None
        asking.handle_share(peer, answer)
        asking.handle_keys(peer, members[peer].advertisement)
    assert asking.missing == ("node4",)
    with pytest.raises(ValueError, match="no masks"):
        asking.create_masks()


def test_a_share_of_another_roster_can_not_be_opened() -> None:
    ours, theirs = (agreed(members, FIVE, 3)["node0"].cohort for members in (FIVE, FIVE[:3]))
    asking = MaskAgreement("node4", ours, 3, secrets.token_bytes)
    answer = MaskAgreement("node0", theirs, 3, secrets.token_bytes).handle_keys("node4", asking.advertisement)
    assert answer is not None
    with pytest.raises(RemoteError, match="can't be opened"):
        asking.handle_share("node0", answer)
    assert "node0" in asking.missing


def test_a_second_key_of_a_peer_is_refused() -> None:
    found = agreed(FIVE, FIVE, 3)
    again = MaskAgreement("node1", found["node1"].cohort, 3, secrets.token_bytes)
    with pytest.raises(RemoteError, match="another key"):
        found["node0"].handle_keys("node1", again.advertisement)
    assert found["node0"].handle_keys("node1", found["node1"].advertisement) == found["node0"].handle_keys(
        "node1", found["node1"].advertisement
    )


def test_all_but_two_work_together_and_see_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    """node0 and node1 are honest. The others know all locks, and every key that they have themselves."""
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
    assert [len(kept) for kept in unknown] == [1, 0], "the one that it shares with node1"
    seen = Masks(*unknown).apply(np.zeros(500_000, np.uint32))  # of the least random update that there is
    counts = np.bincount(seen.view(np.uint8), minlength=256)
    expected = seen.nbytes / 256
    chi_square = ((counts - expected) ** 2 / expected).sum()
    assert 150 < chi_square < 400, "255 degrees of freedom: 255, give or take 23"


def test_a_roster_is_named_by_all_that_is_in_it() -> None:
    one = Cohort("c", "node0", 1, "loans", NO_BASE, 4, 1, "sha256:" + "0" * 64, ("node0",), ("node0",), ("node0",))
    other = Cohort("c", "node0", 1, "loans", NO_BASE, 4, 2, "sha256:" + "0" * 64, ("node0",), ("node0",), ("node0",))
    assert one.id != other.id
