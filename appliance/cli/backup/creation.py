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
from appliance.cli.backup.archive import CONFIG_NAME, FORMAT, ArchiveWriter, Manifest, is_allowed_name
from appliance.cli.backup.contents import authority_digests, configuration_files, is_backed_up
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
        trainer, trainer_place: the trainer's directory, and what it is unless it is in the state directory.
    """
    if config.consensus.engine == "raftos":
        raise OperatorError("the raftos engine does not support backups")
    try:
        with (
            _open_target(target, [config.state, trainer]) as (output, scratch),
            zipfile.ZipFile(output, "w") as archive,
        ):
            writer = ArchiveWriter(archive)
            collector = _Collector(writer, [file.parent, trainer, *config.trainer_paths])
            protocol = max(collector.add_state(config.state, scratch), config.cluster.founding_protocol)
            collector.add_trainer(trainer)
            collector.add_configuration(config, file)
            place: Literal["state", "service", "custom"] = trainer_place
            if trainer == config.state / "trainer":
                place = "state"
            origin = FORMAT, __version__, config.node, config.cluster.name, now, protocol
            manifest = Manifest(*origin, authority_digests(config), place, writer.items, collector.is_only_voter)
            writer.finish(manifest)  # last, so that a stream that ends early is not a valid backup
    except OperatorError:
        raise
    except OSError as error:
        remedy = "; run it with sudo" if isinstance(error, PermissionError) else ""
        path = error.filename or (target if isinstance(target, Path) else "the temporary directory (TMPDIR)")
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
    if any(target.parent.resolve().is_relative_to(directory.resolve()) for directory in sources):
        raise OperatorError(f"{target} is inside the state that it would hold; choose another directory")
    with tempfile.TemporaryDirectory(prefix=".backup.", dir=target.parent) as scratch:
        temporary = Path(scratch, "archive")
        with open(os.open(temporary, os.O_RDWR | os.O_CREAT, 0o600), "wb") as output:
            yield output, Path(scratch)
            output.flush()
            os.fsync(output.fileno())
        temporary.replace(target)
    fsync_directory(target.parent)


class _Collector:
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
            raise OperatorError(f"{state} has no consensus log, so the node has never run; start it first") from None
        with _open_directory(state.resolve()) as fd:
            with _open_directory(Path("consensus"), fd, state) as consensus:
                self._writer.add_directory("state/consensus", os.fstat(consensus))
                protocol = self._add_consensus(consensus, state / "consensus", scratch / "consensus")
            self._add_tree("state", state.resolve(), fd)
        return protocol

    def _add_consensus(self, directory: int, path: Path, copy: Path) -> int:
        """Add the consensus files, after opening a copy of them as a starting node would."""
        copy.mkdir()
        with _open_together(directory, path, _CONSENSUS_FILES) as files:
            for name, (fd, status) in files.items():
                with (copy / name).open("wb") as output:
                    while os.sendfile(output.fileno(), fd, None, status.st_size - os.lseek(fd, 0, os.SEEK_CUR)):
                        pass
        try:
            with ConsensusLog(copy) as log:
                snapshot, commit = log.recovered.snapshot, log.hard_state.commit
                entries = [each for each in log.recovered.entries if each.kind == "data" and each.index <= commit]
        except StateError as error:
            raise OperatorError(f"no backup was written: {error.for_original(str(path), str(copy))}") from None
        if (history := log.hard_state.voter_history) is not None:
            latest = decode_membership(history.changes[-1].entry) if history.changes else history.first
            self.is_only_voter = len(latest.voters) == 1
        for name, (_, status) in files.items():
            with (copy / name).open("rb") as file:
                self._writer.add_file(f"state/consensus/{name}", file.fileno(), status, (copy / name).stat().st_size)
        header = _StateHeader() if snapshot is None else msgspec.msgpack.decode(snapshot.state, type=_StateHeader)
        payloads = (decode_entry_payload(entry.data) for entry in entries)
        return max([header.protocol, *(each.protocol for each in payloads if isinstance(each, ProtocolUpgrade))])

    def add_trainer(self, trainer: Path) -> None:
        try:
            trainer.stat()
        except FileNotFoundError:
            self.warnings.append(f"{trainer} does not exist; if the trainer has state elsewhere, use --trainer-folder")
            return
        with _open_directory(trainer.parent.resolve() / trainer.name) as fd:
            self._add_tree("trainer", trainer.resolve(), fd)

    def _add_tree(self, name: str, path: Path, directory: int) -> None:
        self._writer.add_directory(name, os.fstat(directory))
        entries = dict(self._list(name, path, directory))
        # Newest first: the node prunes old models meanwhile, but the log needs the latest.
        newest = sorted(entries, key=lambda each: entries[each].st_mtime_ns, reverse=True)
        files = [each for each in newest if stat.S_ISREG(entries[each].st_mode)]
        for start in range(0, len(files), _MAX_OPEN_FILES):
            with _open_together(directory, path, files[start : start + _MAX_OPEN_FILES]) as opened:
                for each, (fd, status) in opened.items():
                    self._writer.add_file(f"{name}/{each}", fd, status)
        for each in sorted(entries, key=lambda each: (each != "models", each)):
            if stat.S_ISDIR(entries[each].st_mode):
                with contextlib.suppress(FileNotFoundError), _open_directory(Path(each), directory, path) as fd:
                    self._add_tree(f"{name}/{each}", path / each, fd)
            elif stat.S_ISLNK(entries[each].st_mode):
                self.warnings.append(f"{path / each} is a symbolic link, and is not in the backup")

    def _list(self, name: str, path: Path, directory: int) -> Iterator[tuple[str, os.stat_result]]:
        for each in os.listdir(directory):
            is_wanted = "/" in name or is_backed_up(name, each)
            is_new = f"{name}/{each}" not in self._writer.items
            if is_wanted and is_new and is_allowed_name(each) and path / each not in self._excluded:
                with contextlib.suppress(FileNotFoundError):
                    yield each, os.stat(each, dir_fd=directory, follow_symlinks=False)

    def add_configuration(self, config: Config, file: Path) -> None:
        directory = file.parent.resolve()
        self._writer.add_directory("config", directory.stat())
        self._add_named_file(CONFIG_NAME, file)
        for path in (Path(os.path.normpath(each)) for each in configuration_files(config, directory)):
            area, root = ("config", directory) if path.is_relative_to(directory) else ("outside", Path("/"))
            relative = path.relative_to(root)
            if not all(map(is_allowed_name, relative.parts)):
                self.warnings.append(f"{path} has a hidden name, and is not in the backup; copy it yourself")
                continue
            try:
                self._add_named_file(str(PurePosixPath(area, relative)), path)
            except FileNotFoundError:
                self.warnings.append(f"{path} does not exist")
                continue
            for parent in relative.parents:
                self._writer.add_directory(str(PurePosixPath(area, parent)), (root / parent).stat())

    def _add_named_file(self, name: str, path: Path) -> None:
        fd = os.open(path, _OPEN_FLAGS)
        try:
            if name not in self._writer.items:
                self._writer.add_file(name, fd, os.fstat(fd))
        finally:
            os.close(fd)


@contextlib.contextmanager
def _open_directory(path: Path, parent: int | None = None, parent_path: Path = Path()) -> Iterator[int]:
    fd = _open(str(path), os.O_DIRECTORY, parent, parent_path)
    try:
        yield fd
    finally:
        os.close(fd)


def _open(name: str, flags: int, parent: int | None, parent_path: Path) -> int:
    try:
        return os.open(name, _OPEN_STATE_FLAGS | flags, dir_fd=parent)
    except OSError as error:
        error.filename = parent_path / name
        raise


@contextlib.contextmanager
def _open_together(directory: int, path: Path, names: Sequence[str]) -> Iterator[_OpenFiles]:
    """Open those of the files that exist, in the versions and with the sizes that they had at one instant.

    Files are replaced by renaming, or appended to. If none was replaced between the first open and the last check,
    all were current when their sizes were read.
    """
    for _ in range(_MAX_ATTEMPTS):
        with contextlib.ExitStack() as stack:
            fds: dict[str, int] = {}
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    fds[name] = _open(name, 0, directory, path)
                    stack.callback(os.close, fds[name])
            files = {name: (fd, os.fstat(fd)) for name, fd in fds.items()}
            if all(_inode(directory, name) == (files[name][1].st_ino if name in files else None) for name in names):
                yield {name: each for name, each in files.items() if stat.S_ISREG(each[1].st_mode)}
                return
    raise OperatorError(f"no backup was written: the files in {path} keep changing; retry, or stop the node first")


def _inode(directory: int, name: str) -> int | None:
    try:
        return os.stat(name, dir_fd=directory, follow_symlinks=False).st_ino
    except FileNotFoundError:
        return None
