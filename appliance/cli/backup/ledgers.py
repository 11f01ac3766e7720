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
"""A study that started this long after the restore, by its leader's clock, can't have spent anything before it."""

_Entries = dict[Digest, LedgerEntry]
_Exhausted = dict[DataName, dict[Digest, float | None]]


def merge_ledgers(restored: Path, surviving: Path, now: float) -> list[DataName]:
    """Add what the ``surviving`` ledgers know to the ``restored`` ones, and record the restore.

    Returns the datasets whose surviving ledgers continue the backup's, and so stay in use. Raises StateError.
    """
    backup_record, surviving_record = read_record(restored), RestoreRecord(restored_at=now)
    with contextlib.suppress(StateError):  # a damaged file is moved aside, and its ledgers count as outdated
        surviving_record = read_record(surviving)
    current = []
    for path in sorted(surviving.glob("*.json")):
        old, new = read_entries(restored / path.name), {}
        with contextlib.suppress(StateError):
            new = read_entries(path)
        is_ahead = old and old != new and all(digest in new and new[digest].covers(old[digest]) for digest in old)
        if is_ahead and not surviving_record.is_outdated(path.stem):
            current.append(path.stem)
        write_atomically(restored / path.name, encode_entries(new if is_ahead else {**new, **old}))
    exhausted: _Exhausted = {}
    for record in (backup_record, surviving_record):
        for data, studies in record.exhausted.items():
            exhausted.setdefault(data, {}).update(studies)
    write_record(restored, RestoreRecord(now, current, exhausted))

    paths = {}
    with contextlib.suppress(StateError):  # as above
        paths = read_paths(surviving)
    add_paths(restored, paths)
    return current


def recorded_studies(node: NodeName, studies: Iterable[StudyDetails]) -> list[RecordedStudy]:
    """Return what the ledgers must hold, as far as the operator API shows it: a site's part in training rounds."""
    records = []
    for details in studies:
        if not is_charged_to_ledger(details.study):
            continue
        participation = details.view.participation.get(node)
        is_own_program = is_served_by_own_program(details.study, details.fingerprint, is_starter=details.by == node)
        if is_own_program or participation is None or not participation.present:
            records.append(RecordedStudy.of_study(details.study, rounds=0, last_round=None))
        else:
            rounds = participation.present if participation.trains else 0
            records.append(RecordedStudy.of_study(details.study, rounds=rounds, last_round=0))
    return records


def reconcile(
    directory: Path, node: NodeName, studies: Iterable[StudyDetails]
) -> tuple[RestoreRecord, list[tuple[DataName, StudyName]]]:
    """Return the record after charging every study that may have spent budget here, and those studies.

    Committed rounds are no upper bound: a site also pays for updates that were never aggregated. Raises StateError.
    """
    record = read_record(directory)
    exhausted: _Exhausted = {data: dict(each) for data, each in record.exhausted.items()}
    charged: dict[tuple[DataName, Digest], StudyName] = {}
    for details in studies:
        study, view = details.study, details.view
        predates_restore = details.at <= (record.restored_at or 0.0) + MAX_CLOCK_SKEW_S
        may_have_spent = predates_restore and study.privacy.epsilon is not None and _has_decided(node, details)
        if may_have_spent and record.is_outdated(study.task.data):
            epsilon = cost_at_limit_delta(study.privacy.epsilon or 0.0, study.privacy.delta)
            exhausted.setdefault(study.task.data, {})[details.digest] = epsilon
            charged[study.task.data, details.digest] = view.name
    for path in sorted(directory.glob("*.json")):
        entries: _Entries = read_entries(path) if record.is_outdated(path.stem) else {}
        for digest, entry in entries.items():
            exhausted.setdefault(path.stem, {}).setdefault(digest, None)
            charged[path.stem, digest] = entry.study
    return RestoreRecord(exhausted=exhausted), sorted((data, name) for (data, _), name in charged.items())


def _has_decided(node: NodeName, details: StudyDetails) -> bool:
    """Return whether a site has approved a study, or has refused it, perhaps after taking part."""
    site = details.view.sites.get(node)
    if site is None and details.view.is_archived:  # its view lists all sites that have decided
        return False
    return details.study.includes(node) and (site is None or site.absence != "approval")
