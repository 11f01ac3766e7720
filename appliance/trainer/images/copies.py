"""Identifies image files by their content, and describes the copies among them."""

import hashlib
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from appliance.tables.report_lines import warning_line
from appliance.trainer.images.directory import format_examples

_ID_BLOCKS = 32
"""Files count as copies if their sizes and about this many blocks are equal, even if other bytes differ."""
_ID_BLOCK_BYTES = 4096
_READERS = 8
"""Threads, because a file server's latency decides how long the reading takes."""
_FILES_PER_BATCH = 32


def image_id(path: str) -> str:
    """Identify a file under any name, by its size and evenly spaced blocks. Reading all of it would be slow."""
    if not os.path.isfile(path):  # opening a pipe would block
        return path

    try:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            stride = max(_ID_BLOCK_BYTES, size // _ID_BLOCKS)
            starts = range(0, size, stride)
            blocks = b"".join(os.pread(file.fileno(), _ID_BLOCK_BYTES, start) for start in starts)
    except OSError:
        return path  # decoding reports it

    digest = hashlib.sha256(blocks).hexdigest()
    return f"{size} {digest}"


def read_ids(paths: Sequence[str], timeout_s: float) -> list[str] | None:
    """Return each file's ``image_id``; None if that takes too long."""
    deadline = time.monotonic() + timeout_s

    def read_batch(start: int) -> list[str]:
        batch = paths[start : start + _FILES_PER_BATCH]
        return [image_id(path) for path in batch if time.monotonic() <= deadline]

    with ThreadPoolExecutor(_READERS) as readers:
        batches = readers.map(read_batch, range(0, len(paths), _FILES_PER_BATCH))
        ids = [content_id for batch in batches for content_id in batch]
    return ids if len(ids) == len(paths) else None


def describe_copies(files: Sequence[str], ids: Sequence[str], labels: Sequence[object]) -> list[str]:
    """Return warnings about the files with equal IDs, and about the copies that have different labels."""
    indices_by_id = defaultdict[str, list[int]](list)
    for index, content_id in enumerate(ids):
        indices_by_id[content_id].append(index)

    copies = []
    contradictory = []
    for first, *others in indices_by_id.values():
        for other in others:
            pair = f"{files[first]} = {files[other]}"
            copies.append(pair)
            if labels[first] != labels[other]:
                contradictory.append(pair)

    lines: list[str] = []
    if copies:
        examples = format_examples(copies, limit=3)
        lines.append(warning_line(f"{len(copies)} of {len(files)} images are copies of others: {examples}"))
    if contradictory:
        examples = format_examples(contradictory)
        lines.append(warning_line(f"{len(contradictory)} images are in two classes; keep each in one: {examples}"))
    return lines
