"""A member helps to open one sum of a round, also after a restart, and whatever its log says later."""

import shutil
from pathlib import Path

from appliance.common.ids import digest_of
from appliance.exchange.secagg.share_store import ATTEMPTS_KEPT, CohortSecrets, ShareStore

FIRST, SECOND = b"1" * 32, b"2" * 32
BASE, OTHER = digest_of(b"base"), digest_of(b"other")


def held(roster: bytes, round_: int = 4) -> CohortSecrets:
    return CohortSecrets(roster, round_, b"l" * 32, (b"s" * 98,))


def test_one_sum_of_a_round_is_opened(tmp_path: Path) -> None:
    store = ShareStore(tmp_path)
    store.keep(held(FIRST))
    store.keep(held(SECOND))
    assert store.claim(4, SECOND, BASE) == held(SECOND)
    assert store.claim(4, FIRST, BASE) is None, "their difference could be one site's update"
    assert ShareStore(tmp_path).claim(4, FIRST, BASE) is None
    assert ShareStore(tmp_path).claim(4, SECOND, BASE) == held(SECOND), "a new leader may ask again"


def test_locks_outlive_a_restart_before_the_first_sum_is_opened(tmp_path: Path) -> None:
    ShareStore(tmp_path).keep(held(FIRST))
    assert ShareStore(tmp_path).claim(4, FIRST, BASE) == held(FIRST)


def test_after_a_study_was_deleted_the_next_one_opens_the_same_round(tmp_path: Path) -> None:
    store = ShareStore(tmp_path)
    for roster, base in ((FIRST, BASE), (SECOND, OTHER)):
        store.keep(held(roster))
        assert store.claim(4, roster, base)


def test_a_restored_backup_opens_nothing_of_a_later_round(tmp_path: Path) -> None:
    store = ShareStore(tmp_path / "state")
    store.keep(held(FIRST))
    shutil.copytree(tmp_path / "state", tmp_path / "backup")
    assert store.claim(4, FIRST, BASE)
    store.keep(held(SECOND, 5))
    assert store.claim(5, SECOND, BASE)
    restored = ShareStore(tmp_path / "backup")
    assert restored.claim(5, SECOND, BASE) is None, "what it would need is not in the backup"
    assert store.claim(4, FIRST, BASE) is None, "and what was opened later closes the rounds before"


def test_only_its_owner_may_read_the_locks(tmp_path: Path) -> None:
    ShareStore(tmp_path).keep(held(FIRST))
    assert (tmp_path / "locks").stat().st_mode & 0o777 == 0o600


def test_a_leader_that_names_rosters_without_end_fills_no_disk(tmp_path: Path) -> None:
    store = ShareStore(tmp_path)
    for number in range(3 * ATTEMPTS_KEPT):
        store.keep(held(number.to_bytes(32, "big")))
    assert store.claim(4, bytes(32), BASE) is None
    assert store.claim(4, (3 * ATTEMPTS_KEPT - 1).to_bytes(32, "big"), BASE)
