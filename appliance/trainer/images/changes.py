"""Decides whether a change of a directory of images voids what has been read from it."""

from appliance.trainer.datasets.file_snapshot import FileSnapshot
from appliance.trainer.images.directory import has_document_name

_MAX_ARRIVING_SHARE = 0.01
"""Loading takes minutes, in which a scanner may add a few images. More are an export that has resumed."""


def are_images_intact(before: FileSnapshot, after: FileSnapshot, *, allows_new_files: bool) -> bool:
    """Return whether the images and tables of labels are unchanged, apart from a few or any new images."""
    tables = {str(root) for root in before.roots}
    changed = before.changed_files(after)
    relevant = [path for path in changed if path in tables or not _is_unread(path)]
    if any(path in before.files for path in relevant):
        return False
    if allows_new_files:
        return True
    return not after.staging and len(relevant) <= _MAX_ARRIVING_SHARE * len(before.files)


def _is_unread(path: str) -> bool:
    return has_document_name(path) and not path.endswith(".parquet")  # a table of labels may have several parts
