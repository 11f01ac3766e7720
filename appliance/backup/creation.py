"""Writes a backup while the node runs.

The consensus files are taken as they were at one instant, so they are what a crash at that instant would have left.
Everything else is read afterwards, and so is at least as new as the log that refers to it.
"""

import contextlib
import os
import stat
import tempfile
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import IO, Literal

import msgspec

from appliance import __version__
from appliance.backup.archive import CONFIG_NAME, FORMAT, ArchiveWriter, Manifest, is_allowed_name
from appliance.backup.contents import authority_digests, configuration_files
from appliance.backup.stored_paths import is_backed_up
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.membership import decode_membership
from appliance.common.errors import OperatorError, StateError
from appliance.config.config import Config
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.operator_requests import ProtocolUpgrade
from appliance.system.files import fsync_directory

_CONSENSUS_FILES = ("vote", "voters", "snapshot", "log")
_MAX_OPEN_FILES = 200
_MAX_ATTEMPTS = 100
_OPEN_FLAGS = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC
# Root reads directories that the services can write, so it must not follow their symbolic links.
_OPEN_STATE_FLAGS = _OPEN_FLAGS | os.O_NOFOLLOW

_OpenFiles = dict[str, tuple[int, os.stat_result]]
"""The descriptor and the status of each open file, by its name."""


class _StateHeader(msgspec.Struct):
    protocol: int = 1


def create_backup(
    config: Config,
    file: Path,
    trainer: Path,
    target: Path | IO[bytes],
    *,
    now: float,
    trainer_place: Literal["service", "custom"],
) -> tuple[Manifest, list[str]]:
    """Write a backup to a file or a stream. Return its manifest, and warnings. Raises OperatorError.

    Args:
        file: the path of node.toml.
        trainer: the trainer's directory.
        trainer_place: whether that directory is the installed service's, or was named by the operator. It is ignored
            if the trainer's directory is in the state directory.
    """
    if config.consensus.engine == "raftos":
        raise OperatorError("the raftos engine does not support backups")

    try:
        with (
            _open_target(target, [config.state, trainer]) as (output, scratch),
            zipfile.ZipFile(output, "w") as archive,
        ):
            writer = ArchiveWriter(archive)
            collector = _Collector(writer, excluded=[file.parent, trainer, *config.trainer_paths])
            committed_protocol = collector.add_state(config.state, scratch)
            collector.add_trainer(trainer)
            collector.add_configuration(config, file)

            place: Literal["state", "service", "custom"] = trainer_place
            if trainer == config.state / "trainer":
                place = "state"
            manifest = Manifest(
                format=FORMAT,
                release=__version__,
                node=config.node,
                cluster=config.cluster.name,
                created_at=now,
                protocol=committed_protocol,
                authorities=authority_digests(config),
                trainer=place,
                items=writer.items,
                was_only_voter=collector.is_only_voter,
            )
            writer.finish(manifest)  # last, so that a stream that ends early is not a valid backup
    except OperatorError:
        raise
    except OSError as error:
        remedy = "; run it with sudo" if isinstance(error, PermissionError) else ""
        if error.filename:
            path = error.filename
        elif isinstance(target, Path):
            path = target
        else:
            path = "the temporary directory (TMPDIR)"
        raise OperatorError(f"no backup was written: {path}: {error.strerror}{remedy}") from None
    return manifest, collector.warnings


@contextlib.contextmanager
def _open_target(target: Path | IO[bytes], sources: Sequence[Path]) -> Iterator[tuple[IO[bytes], Path]]:
    """Yield the output and a temporary directory. A file is written atomically, with mode 0600."""
    if not isinstance(target, Path):
        with tempfile.TemporaryDirectory(prefix=".backup.") as scratch:
            yield target, Path(scratch)
        target.flush()
        return

    if not target.parent.is_dir() or target.is_dir():
        raise OperatorError(f"{target} can't be written: name a file in an existing directory")
    for source in sources:
        if target.parent.resolve().is_relative_to(source.resolve()):
            raise OperatorError(f"{target} is inside the state that it would hold", remedy="choose another directory")

    with tempfile.TemporaryDirectory(prefix=".backup.", dir=target.parent) as scratch:
        temporary = Path(scratch, "archive")
        fd = os.open(temporary, os.O_RDWR | os.O_CREAT, 0o600)
        with open(fd, "wb") as output:
            yield output, Path(scratch)
            output.flush()
            os.fsync(output.fileno())
        temporary.replace(target)
    fsync_directory(target.parent)


class _Collector:
    """Adds a site's files to an archive. It skips the ``excluded`` paths when it walks a directory."""

    def __init__(self, writer: ArchiveWriter, excluded: Sequence[Path]) -> None:
        self._writer = writer
        self._excluded = {path.resolve() for path in excluded}
        self.warnings: list[str] = []
        self.is_only_voter = False

    def add_state(self, state: Path, scratch: Path) -> int:
        """Add the node's state, and return its protocol version."""
        try:
            (state / "consensus" / "log").stat()
        except FileNotFoundError:
            raise OperatorError(
                f"{state} has no consensus log, so the node has never run", remedy="start it first"
            ) from None

        with _open_directory(state.resolve()) as fd:
            with _open_directory(Path("consensus"), fd, state) as consensus:
                self._writer.add_directory("state/consensus", os.fstat(consensus))
                protocol = self._add_consensus(consensus, state / "consensus", scratch / "consensus")
            self._add_tree("state", state.resolve(), fd)
        return protocol

    def _add_consensus(self, directory: int, path: Path, copy: Path) -> int:
        """Add the consensus files, after opening a copy of them as a starting node would.

        Returns the highest committed protocol version. ``directory`` is the descriptor of ``path``.
        """
        copy.mkdir()
        with _open_together(directory, path, _CONSENSUS_FILES) as files:
            for name, (fd, status) in files.items():
                _copy_file(fd, status.st_size, copy / name)

        try:
            with ConsensusLog(copy) as log:
                snapshot = log.recovered.snapshot
                commit = log.hard_state.commit
                entries = [entry for entry in log.recovered.entries if entry.kind == "data" and entry.index <= commit]
        except StateError as error:
            original_error = error.with_original_paths(str(path), str(copy))
            raise OperatorError(f"no backup was written: {original_error}") from None

        history = log.hard_state.voter_history
        if history is not None:
            membership = history.first
            if history.changes:
                membership = decode_membership(history.changes[-1].entry)
            self.is_only_voter = len(membership.voters) == 1

        for name, (_, status) in files.items():
            with (copy / name).open("rb") as file:
                size = (copy / name).stat().st_size
                self._writer.add_file(f"state/consensus/{name}", file.fileno(), status, size)

        header = _StateHeader()
        if snapshot is not None:
            header = msgspec.msgpack.decode(snapshot.state, type=_StateHeader)
        protocol = header.protocol
        for entry in entries:
            payload = decode_entry_payload(entry.data)
            if isinstance(payload, ProtocolUpgrade):
                protocol = max(protocol, payload.protocol)
        return protocol

    def add_trainer(self, trainer: Path) -> None:
        try:
            trainer.stat()
        except FileNotFoundError:
            self.warnings.append(f"{trainer} does not exist; if the trainer has state elsewhere, use --trainer-folder")
            return
        with _open_directory(trainer.parent.resolve() / trainer.name) as fd:
            self._add_tree("trainer", trainer.resolve(), fd)

    def _add_tree(self, name: str, path: Path, directory: int) -> None:
        """Add a directory and its contents under ``name``. ``directory`` is the descriptor of ``path``."""
        self._writer.add_directory(name, os.fstat(directory))
        statuses = dict(self._entries_to_add(name, path, directory))

        # Newest first: the node prunes old models meanwhile, but the log needs the latest.
        files = [child for child, status in statuses.items() if stat.S_ISREG(status.st_mode)]
        files.sort(key=lambda child: statuses[child].st_mtime_ns, reverse=True)
        for start in range(0, len(files), _MAX_OPEN_FILES):
            batch = files[start : start + _MAX_OPEN_FILES]
            with _open_together(directory, path, batch) as opened:
                for child, (fd, status) in opened.items():
                    self._writer.add_file(f"{name}/{child}", fd, status)

        children = sorted(statuses)
        if "models" in children:  # copied first, because the running node prunes models
            children.remove("models")
            children.insert(0, "models")
        for child in children:
            mode = statuses[child].st_mode
            if stat.S_ISDIR(mode):
                with contextlib.suppress(FileNotFoundError), _open_directory(Path(child), directory, path) as fd:
                    self._add_tree(f"{name}/{child}", path / child, fd)
            elif stat.S_ISLNK(mode) and not self._is_dataset_link(name, path / child):
                self.warnings.append(f"{path / child} is a symbolic link, and is not in the backup")

    def _is_dataset_link(self, name: str, link: Path) -> bool:
        """Return whether the trainer creates a link again, from a dataset's ``links``."""
        if not name.startswith("trainer/programs/"):
            return False
        try:
            return link.readlink().resolve() in self._excluded
        except (OSError, RuntimeError):  # it has just been removed, or is a loop
            return False

    def _entries_to_add(self, name: str, path: Path, directory: int) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the name and status of each entry of a directory that belongs in the backup, and is not in it yet."""
        is_area = "/" not in name
        for child in os.listdir(directory):
            if is_area and not is_backed_up(name, child):
                continue
            if f"{name}/{child}" in self._writer.items:
                continue
            if not is_allowed_name(child) or path / child in self._excluded:
                continue
            with contextlib.suppress(FileNotFoundError):
                yield child, os.stat(child, dir_fd=directory, follow_symlinks=False)

    def add_configuration(self, config: Config, file: Path) -> None:
        directory = file.parent.resolve()
        self._writer.add_directory("config", directory.stat())
        self._add_named_file(CONFIG_NAME, file)

        for configured_path in configuration_files(config, directory):
            path = Path(os.path.normpath(configured_path))
            if path.is_relative_to(directory):
                area = "config"
                root = directory
            else:
                area = "outside"
                root = Path("/")
            relative = path.relative_to(root)
            if not all(map(is_allowed_name, relative.parts)):
                self.warnings.append(f"{path} has a hidden name, and is not in the backup; copy it yourself")
                continue

            name = str(PurePosixPath(area, relative))
            try:
                self._add_named_file(name, path)
            except FileNotFoundError:
                self.warnings.append(f"{path} does not exist")
                continue
            for parent in relative.parents:
                parent_name = str(PurePosixPath(area, parent))
                self._writer.add_directory(parent_name, (root / parent).stat())

    def _add_named_file(self, name: str, path: Path) -> None:
        fd = os.open(path, _OPEN_FLAGS)
        try:
            if name not in self._writer.items:
                self._writer.add_file(name, fd, os.fstat(fd))
        finally:
            os.close(fd)


def _copy_file(fd: int, size: int, target: Path) -> None:
    """Copy the first ``size`` bytes of a newly opened file, or all of the file if it is shorter."""
    with target.open("wb") as output:
        while True:
            position = os.lseek(fd, 0, os.SEEK_CUR)
            sent = os.sendfile(output.fileno(), fd, offset=None, count=size - position)
            if sent == 0:
                return


@contextlib.contextmanager
def _open_directory(path: Path, parent: int | None = None, parent_path: Path = Path()) -> Iterator[int]:
    fd = _open(str(path), parent, parent_path, flags=os.O_DIRECTORY)
    try:
        yield fd
    finally:
        os.close(fd)


def _open(name: str, parent: int | None, parent_path: Path, *, flags: int = 0) -> int:
    """Open ``name`` relative to the descriptor ``parent``, without following a link. Errors name the whole path."""
    try:
        return os.open(name, _OPEN_STATE_FLAGS | flags, dir_fd=parent)
    except OSError as error:
        error.filename = parent_path / name
        raise


@contextlib.contextmanager
def _open_together(directory: int, path: Path, names: Sequence[str]) -> Iterator[_OpenFiles]:
    """Open the named regular files that exist, in the versions and with the sizes that they had at one instant.

    Files are replaced by renaming, or appended to. If none was replaced between the first open and the last check,
    all were current when their sizes were read.
    """
    for _ in range(_MAX_ATTEMPTS):
        with contextlib.ExitStack() as stack:
            fds: dict[str, int] = {}
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    fds[name] = _open(name, directory, path)
                    stack.callback(os.close, fds[name])

            files = {name: (fd, os.fstat(fd)) for name, fd in fds.items()}
            opened_inodes = {name: status.st_ino for name, (_, status) in files.items()}
            is_unchanged = all(_inode(directory, name) == opened_inodes.get(name) for name in names)
            if is_unchanged:
                yield {name: (fd, status) for name, (fd, status) in files.items() if stat.S_ISREG(status.st_mode)}
                return
    raise OperatorError(
        f"no backup was written: the files in {path} keep changing", remedy="retry, or stop the node first"
    )


def _inode(directory: int, name: str) -> int | None:
    """Return a file's inode number; None if the file does not exist."""
    try:
        return os.stat(name, dir_fd=directory, follow_symlinks=False).st_ino
    except FileNotFoundError:
        return None
