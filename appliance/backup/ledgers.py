"""Restores privacy ledgers so that no spent budget becomes available again."""

import contextlib
from collections.abc import Iterable
from pathlib import Path

from appliance.common.errors import StateError
from appliance.common.ids import DataName, Digest, NodeName, StudyName
from appliance.sdk.views.studies import StudyDetails
from appliance.site.work_orders import RecordedStudy, is_charged_to_ledger, is_served_by_own_program
from appliance.system.files import write_atomically
from appliance.trainer.privacy.ledger_entry import LedgerEntry, encode_entries, read_entries
from appliance.trainer.privacy.path_record import add_paths, read_paths
from appliance.trainer.privacy.restore_record import RestoreRecord, cost_at_limit_delta, read_record, write_record

MAX_CLOCK_SKEW_S = 600.0
"""A study that started this long after the restore, by its leader's clock, spent nothing before the restore."""

_UNKNOWN_ROUND = 0
"""The ``last_round`` of a site that took part in a study, but in a round whose number is unknown."""

_Entries = dict[Digest, LedgerEntry]
_Exhausted = dict[DataName, dict[Digest, float | None]]


def merge_ledgers(restored: Path, surviving: Path, now: float) -> list[DataName]:
    """Merge the ledgers in the directory ``surviving`` into the ledgers in ``restored``, and record the restore.

    Returns the datasets whose surviving ledgers are ahead of the backup, and so stay in use. Raises StateError.
    """
    backup_record = read_record(restored)
    surviving_record = RestoreRecord(restored_at=now)
    with contextlib.suppress(StateError):  # a damaged file is moved aside, and its ledgers count as outdated
        surviving_record = read_record(surviving)

    current = []
    for path in sorted(surviving.glob("*.json")):
        backup_entries = read_entries(restored / path.name)
        surviving_entries = {}
        with contextlib.suppress(StateError):
            surviving_entries = read_entries(path)

        if _is_ahead(surviving_entries, backup_entries):
            merged = surviving_entries
            if not surviving_record.is_outdated(path.stem):
                current.append(path.stem)
        else:
            merged = dict(surviving_entries)
            for digest, entry in backup_entries.items():
                if digest not in merged or not merged[digest].covers(entry):
                    merged[digest] = entry
        write_atomically(restored / path.name, encode_entries(merged))

    exhausted: _Exhausted = {}
    for record in (backup_record, surviving_record):
        for data, studies in record.exhausted.items():
            exhausted.setdefault(data, {}).update(studies)
    write_record(restored, RestoreRecord(restored_at=now, current=current, exhausted=exhausted))

    paths = {}
    with contextlib.suppress(StateError):  # a damaged record of the paths is ignored
        paths = read_paths(surviving)
    add_paths(restored, paths)
    return current


def _is_ahead(surviving: _Entries, backup: _Entries) -> bool:
    """Return whether a surviving ledger covers every entry of the backup's ledger, and has changed since.

    No ledger counts as ahead of an empty ledger.
    """
    if not backup or surviving == backup:
        return False
    return covers(surviving, backup)


def covers(surviving: _Entries, backup: _Entries) -> bool:
    """Return whether a surviving ledger has spent at least what the backup's has, on every study."""
    return all(digest in surviving and surviving[digest].covers(entry) for digest, entry in backup.items())


def recorded_studies(node: NodeName, studies: Iterable[StudyDetails]) -> list[RecordedStudy]:
    """Return what the ledgers must hold, as far as the operator API shows it: a site's part in training rounds."""
    records = []
    for details in studies:
        if not is_charged_to_ledger(details.study):
            continue

        participation = details.view.participation.get(node)
        is_own_program = is_served_by_own_program(details.study, details.fingerprint, is_starter=details.by == node)
        if is_own_program:  # the rounds of a site's own program are not charged to the built-in trainer's ledger
            participation = None

        rounds = 0
        last_round = None
        if participation is not None and participation.present:
            last_round = _UNKNOWN_ROUND
            if participation.trains:
                rounds = participation.present
        records.append(RecordedStudy.of_study(details.study, rounds=rounds, last_round=last_round))
    return records


def reconcile(
    directory: Path, node: NodeName, studies: Iterable[StudyDetails]
) -> tuple[RestoreRecord, list[tuple[DataName, StudyName]]]:
    """Charge its entire budget to every study that may have spent budget at this site. Nothing is written.

    Committed rounds are no upper bound: a site also pays for updates that were never aggregated.

    Returns the new restore record, and the dataset and the name of each charged study. Raises StateError.
    """
    record = read_record(directory)
    exhausted: _Exhausted = {data: dict(costs) for data, costs in record.exhausted.items()}
    charged: dict[tuple[DataName, Digest], StudyName] = {}

    restored_at = record.restored_at or 0.0
    for details in studies:
        privacy = details.study.privacy
        data = details.study.task.data
        predates_restore = details.at <= restored_at + MAX_CLOCK_SKEW_S
        if not predates_restore or privacy.epsilon is None or not is_charged_to_ledger(details.study):
            continue
        if _has_decided(node, details) and record.is_outdated(data):
            epsilon = cost_at_limit_delta(privacy.epsilon, privacy.delta)
            costs = exhausted.setdefault(data, {})
            costs[details.digest] = epsilon
            charged[data, details.digest] = details.view.name

    for path in sorted(directory.glob("*.json")):
        data = path.stem
        if not record.is_outdated(data):
            continue
        for digest, entry in read_entries(path).items():
            costs = exhausted.setdefault(data, {})
            costs.setdefault(digest, None)  # with None, the cost follows from the plan in the ledger
            charged[data, digest] = entry.study

    charged_studies = sorted((data, name) for (data, _), name in charged.items())
    return RestoreRecord(exhausted=exhausted), charged_studies


def _has_decided(node: NodeName, details: StudyDetails) -> bool:
    """Return whether a site has approved a study, or has refused it, perhaps after taking part."""
    if not details.study.includes(node):
        return False
    site = details.view.sites.get(node)
    if site is None:
        return not details.view.is_archived  # an archived study's view lists all sites that have decided
    return site.absence != "approval"
