"""Lets a reader that opens a table several times finish, although a new export is renamed over it."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.trainer.datasets.file_snapshot import FileSnapshot
from appliance.trainer.process.dataset_watch import ChangedDuringReadError, DatasetWatch


def can_pin(watch: DatasetWatch) -> bool:
    """Return whether the dataset consists of readable files, without any directory."""
    return all(str(path) in watch.snapshot.files and os.access(path, os.R_OK) for path in watch.data.paths)


@contextlib.contextmanager
def pin_tables(data: Data, snapshot: FileSnapshot) -> Iterator[Data]:
    """Yield settings whose paths stay with the snapshot's files. Raises ChangedDuringReadError if one is written."""
    with contextlib.ExitStack() as stack:
        if data.path is not None:
            data = replace(data, path=stack.enter_context(_pin(data.path, snapshot)))
        if data.held_out is not None:
            data = replace(data, held_out=stack.enter_context(_pin(data.held_out, snapshot)))
        yield data


@contextlib.contextmanager
def _pin(path: Path, snapshot: FileSnapshot) -> Iterator[Path]:
    with path.open("rb") as file, tempfile.TemporaryDirectory(prefix="p2pfl-node.table.") as directory:
        link = Path(directory, path.name)  # the suffix may decide the format
        link.symlink_to(f"/proc/self/fd/{file.fileno()}")
        try:
            yield link
        except OperatorError as error:
            raise error.with_original_paths(str(path), str(link)) from None
        finally:
            status = os.fstat(file.fileno())
            inode, size, modified_ns, _ = snapshot.files[str(path)]  # a replacement alters the change time
            if (status.st_ino, status.st_size, status.st_mtime_ns) != (inode, size, modified_ns):
                raise ChangedDuringReadError(
                    f"{path} changed while it was read", remedy="export it under another name and rename it"
                )
