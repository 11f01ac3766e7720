"""A member releases its shares for only one sum per round, even after a restart or a log rollback."""

import shutil
from pathlib import Path

from appliance.common.ids import compute_digest
from appliance.federation.secagg.share_store import MAX_STORED_COHORTS, CohortSecrets, ShareStore

FIRST, SECOND = b"1" * 32, b"2" * 32
BASE, OTHER = compute_digest(b"base"), compute_digest(b"other")


def cohort_secrets(cohort_id: bytes, round_: int = 4) -> CohortSecrets:
    return CohortSecrets(cohort_id, round_, b"l" * 32, (b"s" * 98,))


def test_shares_are_released_for_only_one_cohort_per_round(tmp_path: Path) -> None:
    store = ShareStore(tmp_path)
    store.save(cohort_secrets(FIRST))
    store.save(cohort_secrets(SECOND))
    assert store.release_for_unmasking(4, SECOND, BASE) == cohort_secrets(SECOND)
    assert store.release_for_unmasking(4, FIRST, BASE) is None, "their difference could be one site's update"
    assert ShareStore(tmp_path).release_for_unmasking(4, FIRST, BASE) is None
    assert ShareStore(tmp_path).release_for_unmasking(4, SECOND, BASE) == cohort_secrets(SECOND), (
        "a new leader may ask again"
    )


def test_shares_survive_restart_before_first_release(tmp_path: Path) -> None:
    ShareStore(tmp_path).save(cohort_secrets(FIRST))
    assert ShareStore(tmp_path).release_for_unmasking(4, FIRST, BASE) == cohort_secrets(FIRST)


def test_round_number_can_be_reused_with_other_base_after_study_deletion(tmp_path: Path) -> None:
    store = ShareStore(tmp_path)
    for cohort_id, base in ((FIRST, BASE), (SECOND, OTHER)):
        store.save(cohort_secrets(cohort_id))
        assert store.release_for_unmasking(4, cohort_id, base)


def test_restored_backup_cannot_release_shares_of_later_round(tmp_path: Path) -> None:
    store = ShareStore(tmp_path / "state")
    store.save(cohort_secrets(FIRST))
    shutil.copytree(tmp_path / "state", tmp_path / "backup")
    assert store.release_for_unmasking(4, FIRST, BASE)
    store.save(cohort_secrets(SECOND, 5))
    assert store.release_for_unmasking(5, SECOND, BASE)
    restored = ShareStore(tmp_path / "backup")
    assert restored.release_for_unmasking(5, SECOND, BASE) is None, "the backup lacks these shares"
    assert store.release_for_unmasking(4, FIRST, BASE) is None, "a later release closes all earlier rounds"


def test_share_file_is_readable_only_by_owner(tmp_path: Path) -> None:
    ShareStore(tmp_path).save(cohort_secrets(FIRST))
    assert (tmp_path / "locks").stat().st_mode & 0o777 == 0o600


def test_number_of_stored_cohorts_is_bounded(tmp_path: Path) -> None:
    store = ShareStore(tmp_path)
    for number in range(3 * MAX_STORED_COHORTS):
        store.save(cohort_secrets(number.to_bytes(32, "big")))
    assert store.release_for_unmasking(4, bytes(32), BASE) is None
    assert store.release_for_unmasking(4, (3 * MAX_STORED_COHORTS - 1).to_bytes(32, "big"), BASE)
