"""Restores a backup on a stopped node or a new machine.

The archive is verified and unpacked before any existing file moves. The records that keep the node from voting and the
trainer from spending come first, so an interrupted restore is safe, and can be repeated. Files are staged inside each
target directory, which may be a mount point.
"""

import contextlib
import grp
import hashlib
import os
import pwd
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from appliance.backup import contents
from appliance.backup.archive import CONFIG_NAME, Archive, Item
from appliance.backup.file_access import copy_owner, require_plain_files
from appliance.backup.ledgers import merge_ledgers
from appliance.backup.selection import select_paths
from appliance.backup.stored_paths import is_backed_up
from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import DataName
from appliance.common.shell import format_command
from appliance.config.config import Config, load
from appliance.config.toml import parse_toml
from appliance.consent.approvals import is_superseded
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.node.membership.identities import load_identities
from appliance.node.proposals.store import mark_as_restored
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.system.file_identity import resolve
from appliance.system.files import fsync_directory, lock_directory, require_space, unused_path, write_atomically
from appliance.trainer.privacy.restore_record import RECORD_NAME

_SHARED_CHECKPOINT = "checkpoint/checkpoint"
"""The checkpoint that studies shared until release 0.5."""
_OUTSIDE_DIR = "restored-files"
_STAGING_MARKER = ".p2pfl-node-restore"
"""Marks a staging directory, so that the next restore may remove what an interrupted restore has left."""


@dataclass
class Outcome:
    """What a restore did.

    Attributes:
        kept_configuration: whether the machine's own configuration and keys stayed, which may be newer.
        current_ledgers: the datasets whose ledgers on the machine were newer than the backup's.
        aside_directories: the directories with the files that were replaced.
        files_to_move: for each file that the operator must move, the path at which node.toml expects it.
    """

    state: Path
    trainer: Path
    kept_configuration: bool
    current_ledgers: list[DataName] = field(default_factory=list)
    aside_directories: list[Path] = field(default_factory=list)
    files_to_move: dict[Path, Path] = field(default_factory=dict)


class Restoration:
    """One restore. The constructor changes nothing. Raises OperatorError.

    Args:
        file: the path of node.toml.
        state, trainer: the directories that the operator has named, if any.
        service_trainer: the directory of the installed trainer service.
    """

    def __init__(
        self, archive: Archive, file: Path, *, state: Path | None, trainer: Path | None, service_trainer: Path
    ) -> None:
        self._archive = archive
        self._manifest = archive.manifest
        self._file = file.parent.resolve() / file.name
        self._owners = {name: _find_owner(item) for name, item in self._manifest.items.items()}
        self._validate_names()

        existing = self._load_existing()
        if existing is not None and self._is_same_site(existing):
            keeps_configuration = True
            directory = existing.state
        else:
            keeps_configuration = False
            directory = self._find_state(existing, confirmed=state)
        if state is not None and state.resolve() != directory.resolve():
            raise OperatorError(f"--state is {state}, but node.toml names {directory}")
        if self._file.parent.is_relative_to(directory.resolve()):
            raise OperatorError(
                f"{self._file} is inside the state directory {directory}", remedy="choose another --config"
            )

        has_service = "trainer" in self._manifest.items or service_trainer.exists()
        if trainer is None:
            if self._manifest.trainer == "custom":
                raise OperatorError(
                    "the backup was made with --trainer-folder", remedy="name the trainer's directory here too"
                )
            if self._manifest.trainer == "service" and has_service:
                trainer = service_trainer
            else:
                trainer = directory / "trainer"
        self._outcome = Outcome(state=directory, trainer=trainer, kept_configuration=keeps_configuration)

    def _validate_names(self) -> None:
        """Raise OperatorError if the archive has state that backups leave out, such as a round's secrets."""
        for name in self._manifest.items:
            area, _, relative = name.partition("/")
            if area in ("state", "trainer") and relative:
                top_level, _, _ = relative.partition("/")
                if not is_backed_up(area, top_level):
                    raise OperatorError(f"the backup holds {name}, which no backup does", remedy="use another copy")

    def _load_existing(self) -> Config | None:
        """Return the machine's configuration; None if it is missing, invalid, or of another node that has never run.

        Raises OperatorError if the configuration belongs to another node that has run.
        """
        try:
            config = load(self._file)
        except OperatorError:
            return None

        manifest = self._manifest
        if config.node == manifest.node and config.cluster.name == manifest.cluster:
            return config
        if os.path.exists(config.state / "consensus" / "log"):
            raise OperatorError(
                f"the backup is of {manifest.node} in the cluster {manifest.cluster}, but {self._file} belongs to "
                f"{config.node} in {config.cluster.name}",
                remedy="use that node's backup, or another --config",
            )
        return None

    def _is_same_site(self, config: Config) -> bool:
        """Return whether an existing configuration is complete, and has a CA in common with the backup."""
        try:
            load_identities(config)
            return any(digest in self._manifest.authorities for digest in contents.authority_digests(config))
        except OperatorError:
            return False

    def _find_state(self, existing: Config | None, confirmed: Path | None) -> Path:
        """Return the state directory in the backup's node.toml. An unusual directory must be confirmed with --state."""
        text = self._archive.read(CONFIG_NAME).decode(errors="replace")
        name = parse_toml(text, Path(CONFIG_NAME)).get("state", str(INSTALLED_STATE_DIR))
        if not isinstance(name, str) or not name.isprintable():
            raise OperatorError("the backup's node.toml names no valid state directory", remedy="use another copy")

        state = Path(os.path.normpath(self._file.parent / name))
        if confirmed or state == INSTALLED_STATE_DIR:
            return state
        if existing is not None and state == existing.state:
            return state
        if state.parent == self._file.parent and not state.name.startswith("."):
            return state
        # An archive alone must not choose an arbitrary directory.
        option = format_command(["--state", state])
        raise OperatorError(
            f"the backup's node.toml names the state directory {state}", remedy=f"confirm with {option}"
        )

    def run(self, now: float) -> Outcome:
        """Restore the files."""
        try:
            require_plain_files(self._outcome.trainer / "privacy")
            self._run(now)
            self._report_moved_data()
        except OperatorError:
            raise
        except OSError as error:
            if isinstance(error, PermissionError):
                remedy = "run it with sudo"
            else:
                remedy = "correct that, and run it again"
            raise OperatorError(f"the restore is incomplete: {error.filename}: {error.strerror}; {remedy}") from None
        return self._outcome

    def _run(self, now: float) -> None:
        outcome = self._outcome
        config_dir = self._file.parent
        state = outcome.state
        trainer = outcome.trainer
        aside = contents.ASIDE_PREFIX + time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))

        with contextlib.ExitStack() as stack:
            if not outcome.kept_configuration:
                self._make_directory(config_dir, "config")
            self._make_directory(state, "state")
            lock_fd = _lock(state)
            stack.callback(os.close, lock_fd)
            # If the backup has no trainer directory, the new one gets the owner and mode of the state directory.
            trainer_template = "trainer" if "trainer" in self._manifest.items else "state"
            self._make_directory(trainer, trainer_template)

            new_state = stack.enter_context(self._unpack("state", state))
            new_trainer = stack.enter_context(self._unpack("trainer", trainer))
            new_config = None
            if not outcome.kept_configuration:
                new_config = stack.enter_context(self._unpack("config", config_dir))

            for ledgers in (new_trainer / "privacy", trainer / "privacy"):
                if not ledgers.exists():
                    ledgers.mkdir(0o700)
                    copy_owner(ledgers, trainer)
            outcome.current_ledgers = merge_ledgers(new_trainer / "privacy", trainer / "privacy", now)

            mark_as_restored(new_state)
            write_atomically(state / RESTORED_MARKER, b"")
            # A ledger that stays has paid for the stored updates, which would otherwise be charged again.
            is_linked = (trainer / _SHARED_CHECKPOINT).parent.is_symlink()  # root must not follow it
            keeps_updates = bool(outcome.current_ledgers) and not is_linked
            trainer_names = _trainer_install_order(new_trainer, trainer, keeps_updates=keeps_updates)
            self._install(new_trainer, trainer, trainer_names, aside)
            state_names = select_paths("state", new_state, state)
            self._install(new_state, state, state_names, aside)
            if new_config is not None:
                self._install_configuration(new_config, aside)

    def _report_moved_data(self) -> None:
        """Add to the outcome the data and code that were moved aside with a directory, and are not in the backup."""
        try:
            paths = load(self._file).trainer_paths
        except OperatorError:
            return

        missing = [resolve(path) for path in paths if not os.path.exists(path)]
        for aside in self._outcome.aside_directories:
            target = aside.parent.resolve()
            for path in missing:
                if not path.is_relative_to(target):
                    continue
                moved = aside / path.relative_to(target)
                if moved.exists():
                    self._outcome.files_to_move[moved] = path

    def _install_configuration(self, staged: Path, aside: str) -> None:
        directory = self._file.parent
        items = self._manifest.items
        names = []
        for name in sorted(items):
            if not name.startswith("config/") or name == CONFIG_NAME:
                continue
            relative = name.removeprefix("config/")
            if is_superseded(directory, relative):
                continue
            if items[name].sha256 is None:
                self._make_directory(directory / relative, name)
            elif not _has_content(directory / relative, items[name]):
                names.append(relative)

        outside = [name for name, item in items.items() if name.startswith("outside/") and item.sha256 is not None]
        for name in outside:
            expected = Path(name.removeprefix("outside"))  # the remaining slash makes the path absolute
            if not _has_content(expected, items[name]):
                unpacked = Path(_OUTSIDE_DIR, expected.relative_to("/"))
                (staged / _OUTSIDE_DIR).mkdir(0o700, exist_ok=True)
                (staged / unpacked).parent.mkdir(parents=True, exist_ok=True)
                self._write_file(name, staged / unpacked)
                self._outcome.files_to_move[directory / unpacked] = expected
        if outside:
            names.append(_OUTSIDE_DIR)

        (staged / "node.toml").rename(staged / self._file.name)
        # node.toml comes last: a repeated restore keeps a configuration that looks complete.
        names.append(self._file.name)
        self._install(staged, directory, names, aside)

    @contextlib.contextmanager
    def _unpack(self, area: str, target: Path) -> Iterator[Path]:
        """Unpack one area of the archive into a temporary directory inside ``target``, and yield the area's path."""
        items = {name: item for name, item in self._manifest.items.items() if name.startswith(f"{area}/")}
        for leftover in target.glob(".restore.*"):
            if not leftover.is_symlink() and (leftover / _STAGING_MARKER).is_file():
                shutil.rmtree(leftover)
        require_space(target, sum(item.size for item in items.values()))

        with tempfile.TemporaryDirectory(prefix=".restore.", dir=target) as scratch:
            Path(scratch, _STAGING_MARKER).touch()
            staged = Path(scratch, area)
            staged.mkdir(0o700)

            paths = {name: Path(scratch, name) for name in sorted(items)}
            for name, path in paths.items():
                if items[name].sha256 is None:
                    self._make_directory(path, name)
                else:
                    self._write_file(name, path)
            for name, path in paths.items():
                if items[name].sha256 is None:
                    fsync_directory(path)
            yield staged

    def _write_file(self, name: str, path: Path) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(fd, "wb") as file:
            self._archive.copy(name, file.write)
            file.flush()
            uid, gid = self._owners[name]
            os.fchown(file.fileno(), uid, gid)
            os.fchmod(file.fileno(), self._manifest.items[name].mode & 0o644)
            os.fsync(file.fileno())

    def _make_directory(self, path: Path, name: str) -> None:
        """Create a directory with the owner and mode of the backup's item ``name``, unless the directory exists."""
        if path.is_dir():
            return

        path.mkdir(0o700, parents=True)
        uid, gid = self._owners[name]
        os.chown(path, uid, gid)
        mode = self._manifest.items[name].mode & 0o755  # only the owner may write
        path.chmod(mode | 0o700)
        fsync_directory(path.parent)

    def _install(self, staged: Path, target: Path, names: Iterable[str], aside_name: str) -> None:
        """For each name in turn, move the existing file aside, and the staged file into place. Either may be absent."""
        aside = unused_path(target / aside_name)
        for name in dict.fromkeys(names):
            path = target / name
            new = staged / name
            if not os.path.lexists(path) and not new.exists():
                continue
            if os.path.lexists(path):
                aside.mkdir(0o700, exist_ok=True)
                (aside / name).parent.mkdir(parents=True, exist_ok=True)
                if new.is_file() and path.is_file() and not path.is_symlink():
                    shutil.copy2(path, aside / name)  # a ledger must not be missing at any moment
                else:
                    path.rename(aside / name)
                fsync_directory((aside / name).parent)
            if new.exists():
                new.replace(path)
            fsync_directory(path.parent)

        if aside.exists():
            copy_owner(aside, target)
            self._outcome.aside_directories.append(aside)


def _trainer_install_order(staged: Path, trainer: Path, *, keeps_updates: bool) -> list[str]:
    """Return the paths to replace in the trainer's directory: the restore record, the ledgers, and then the rest."""
    names = [f"privacy/{RECORD_NAME}"]
    names += [f"privacy/{name}" for name in os.listdir(staged / "privacy") if name != RECORD_NAME]
    names += [name for name in select_paths("trainer", staged, trainer) if name != "privacy"]
    if keeps_updates:
        names.remove("checkpoint")
        names.append(_SHARED_CHECKPOINT)
    return names


def _lock(state: Path) -> int:
    """Lock the state directory, and return the lock's descriptor. Raises OperatorError."""
    try:
        fd = lock_directory(state)
    except StateError as error:
        raise OperatorError(
            f"nothing was restored; the node must be stopped, and its state writable: {error}"
        ) from None
    copy_owner(state / "lock", state)
    return fd


def _find_owner(item: Item) -> tuple[int, int]:
    """Return the user id and group id that an item's owner has on this machine.

    Only root can give files away. For any other user, both ids are -1, with which ``chown`` changes nothing.
    """
    if os.geteuid() != 0:
        return -1, -1
    try:
        if isinstance(item.user, int):
            uid = item.user
        else:
            uid = pwd.getpwnam(item.user).pw_uid
        if isinstance(item.group, int):
            gid = item.group
        else:
            gid = grp.getgrnam(item.group).gr_gid
        return uid, gid
    except KeyError:
        raise OperatorError(
            f"the backup has files of {item.user}:{item.group}, but this machine lacks that user or group",
            remedy="install the packages first, or run this as the user of the node",
        ) from None


def _has_content(path: Path, item: Item) -> bool:
    with contextlib.suppress(OSError):
        if path.is_file() and path.stat().st_size == item.size:
            with path.open("rb") as file:
                return hashlib.file_digest(file, "sha256").hexdigest() == item.sha256
    return False
