"""Restores the archive of a site's privacy ledgers that the playbook ``backup.yml`` has made."""

import contextlib
import shutil
import tarfile
import tempfile
import time
import zlib
from pathlib import Path, PurePosixPath

from appliance.backup.contents import ASIDE_PREFIX
from appliance.backup.file_access import acting_as_owner, require_plain_files
from appliance.backup.ledgers import covers, merge_ledgers
from appliance.common.errors import OperatorError, StateError
from appliance.system.files import prepare_directory, state_errors, unused_path, write_atomically
from appliance.trainer.privacy.ledger_entry import read_entries
from appliance.trainer.privacy.path_record import add_paths, read_paths
from appliance.trainer.privacy.restore_record import RECORD_NAME, read_record


def restore_ledgers(archive: Path, trainer: Path, now: float) -> tuple[bool, bool]:
    """Merge an archive's ledgers into those of a stopped trainer, unless these cover them. Raises OperatorError.

    Returns whether the ledgers were merged, and whether they must be reconciled.
    """
    files = _read_archive(archive)
    if not trainer.is_dir():
        raise OperatorError(
            f"{trainer} does not exist", remedy="install the packages, or name it with --trainer-folder"
        )

    ledgers = trainer / "privacy"
    with (
        acting_as_owner(trainer),
        state_errors("restore", ledgers),
        tempfile.TemporaryDirectory(prefix=".restore.", dir=trainer) as scratch,
    ):
        require_plain_files(ledgers)
        staged = Path(scratch)
        for name, content in files.items():
            (staged / name).write_bytes(content)

        if _is_covered(staged, ledgers):
            add_paths(ledgers, read_paths(staged))
            return False, read_record(ledgers).restored_at is not None

        merge_ledgers(staged, ledgers, now)
        if ledgers.exists():  # the merge replaces damaged files
            aside = unused_path(trainer / (ASIDE_PREFIX + time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))))
            shutil.copytree(ledgers, aside / "privacy", symlinks=True)
        prepare_directory(ledgers)
        # The record comes first, so that the trainer spends nothing after an interruption.
        for path in sorted(staged.iterdir(), key=lambda path: path.name != RECORD_NAME):
            write_atomically(ledgers / path.name, path.read_bytes())
        return True, True


def _read_archive(archive: Path) -> dict[str, bytes]:
    """Return the ledgers and their records, by file name. Raises OperatorError."""
    files = {}
    try:
        with tarfile.open(archive, "r:gz") as tar:
            for member in tar:
                path = PurePosixPath(member.name)
                if path.parts[:1] != ("privacy",):
                    raise OperatorError(f"{archive} holds {member.name}, so it is no archive of privacy ledgers")
                if len(path.parts) != 2 or path.suffix not in (".json", ".record"):
                    continue
                file = tar.extractfile(member) if member.isfile() else None
                if file is None:
                    raise OperatorError(f"{archive}: {member.name} is not a regular file", remedy="use another backup")
                files[path.name] = file.read()
    except (OSError, EOFError, tarfile.TarError, zlib.error) as error:
        raise OperatorError(f"{archive} can't be read as an archive of privacy ledgers ({error})") from None
    return files


def _is_covered(backup: Path, surviving: Path) -> bool:
    """Return whether the surviving ledgers and their record count all that the backup's do. Raises StateError."""
    backup_record = read_record(backup)
    backup_ledgers = {path.name: read_entries(path) for path in backup.glob("*.json")}

    with contextlib.suppress(StateError):  # a damaged file covers nothing
        read_paths(surviving)
        record = read_record(surviving)
        if backup_record.restored_at is not None and record.restored_at is None:
            return False
        for data, studies in backup_record.exhausted.items():
            if not studies.keys() <= record.exhausted.get(data, {}).keys():
                return False
        if not surviving.is_dir():
            return not any(backup.iterdir())
        return all(covers(read_entries(surviving / name), entries) for name, entries in backup_ledgers.items())
    return False
