"""Compares the ledgers with the cluster's studies, to find spending that a reverted or lost disk has forgotten.

Such a study counts with its entire budget, as after a restore. The node's word can only raise what counts as spent, so
the trainer need not trust it.
"""

from collections.abc import Sequence
from pathlib import Path

from appliance.common.errors import StateError
from appliance.common.ids import DataName, Digest, StudyName
from appliance.site.work_orders import RecordedStudy
from appliance.trainer.privacy.ledger_entry import LedgerEntry, read_entries
from appliance.trainer.privacy.restore_record import cost_at_limit_delta, read_record, write_record

_Ledgers = dict[DataName, dict[Digest, LedgerEntry]]


def charge_shortfall(directory: Path, studies: Sequence[RecordedStudy]) -> list[tuple[DataName, StudyName]]:
    """Charge the studies whose spending the ledgers lack; return the dataset and name of each newly charged study.

    Raises StateError.
    """
    record = read_record(directory)
    ledgers, damaged = _read_ledgers(directory)

    charged: dict[Digest, tuple[DataName, StudyName]] = {}
    for study in studies:
        is_already_charged = study.digest in record.exhausted.get(study.data, {})
        if is_already_charged or study.data in damaged:
            continue
        if _is_ledger_behind(study, ledgers):
            exhausted = record.exhausted.setdefault(study.data, {})
            exhausted[study.digest] = cost_at_limit_delta(study.epsilon, study.delta)
            charged[study.digest] = (study.data, study.name)
    if not charged:
        return []

    # The ledgers are outdated, and nothing shows how far a deleted study has continued.
    recorded = {study.digest for study in studies}
    for data, entries in ledgers.items():
        for digest, entry in entries.items():
            if digest in recorded or entry.is_unused:
                continue
            exhausted = record.exhausted.setdefault(data, {})
            exhausted.setdefault(digest, None)  # None says that the study's plan is in the ledger
            charged[digest] = (data, entry.study)

    write_record(directory, record)
    return sorted(charged.values())


def _read_ledgers(directory: Path) -> tuple[_Ledgers, set[DataName]]:
    """Return the readable ledgers, and the names of the damaged ledgers, which stop only the studies that need them."""
    ledgers = {}
    damaged = set()
    for path in directory.glob("*.json"):
        try:
            ledgers[path.stem] = read_entries(path)
        except StateError:
            damaged.add(path.stem)
    return ledgers, damaged


def _is_ledger_behind(study: RecordedStudy, ledgers: _Ledgers) -> bool:
    """Return whether the cluster has recorded more rounds of a study, or a later round, than its ledger has."""
    if study.last_round is None:
        return False

    own_entries = ledgers.get(study.data, {})
    if study.digest in own_entries:
        candidates = [own_entries]
    else:  # an operator may have renamed the ledger with its dataset
        candidates = list(ledgers.values())

    for entries in candidates:
        entry = entries.get(study.digest)
        if entry is None or entry.spent.rounds < study.rounds:
            continue
        if entry.last_round is None or entry.last_round >= study.last_round:
            return False
    return True
