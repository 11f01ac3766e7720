"""Unpacks a study's bundle into a fresh directory, from which its code runs."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.messages import CodeFailure
from appliance.protocol.settings import TaskSettings
from appliance.site.client import Site
from appliance.study_setup.bundle_files import write_bundle
from appliance.system.files import state_errors
from appliance.task_types.registry import task_type
from appliance.trainer.loading.task_code import require_pinned_files
from appliance.trainer.programs.failures import Failure


def fetch_bundle(site: Site, task: TaskSettings) -> Bundle:
    """Return a task's bundle from the node, verified against the digest in the study. Raises OperatorError."""
    content = site.ask("GET", f"/v1/bundles/{task.bundle}")
    return Bundle.decode(content, task.bundle or "")


def unpack(bundle: Bundle, task: TaskSettings, code_dir: Path | None, parent: Path) -> Path:
    """Write a bundle's files into a new directory below ``parent``, and return that directory. Raises OperatorError.

    Args:
        code_dir: ``studies.code``. The files in it that ``task.files`` pins are placed beside the bundle's files.
    """
    task_type(task).validate_bundle(bundle)
    require_pinned_files(task, code_dir)

    with state_errors("write", parent):
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix="bundle-", dir=parent)).resolve()
        write_bundle(bundle, folder)

        source_dir = code_dir or Path()
        for name, digest in task.files.items():
            source = (source_dir / name).absolute()
            _add_pinned_file(source, folder / name, digest, is_code=name.endswith(".py"))
    return folder


def _add_pinned_file(source: Path, target: Path, digest: str, *, is_code: bool) -> None:
    """Copy a Python file after verifying its digest, and link any other file. Raises OperatorError and OSError."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if not is_code:
        target.symlink_to(source)  # weights may be large
        return

    content = source.read_bytes()
    if compute_digest(content) != digest:
        raise OperatorError(f"task.files: {source} has just changed")
    target.write_bytes(content)


@contextlib.contextmanager
def code_folder(bundle: Bundle | None, task: TaskSettings, code_dir: Path | None) -> Iterator[Path | None]:
    """Yield the directory from which a command imports a task: a temporary one for a bundle, otherwise ``code_dir``."""
    if bundle is None:
        yield code_dir
        return
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.code.") as parent:
        yield unpack(bundle, task, code_dir, Path(parent))


def report_code_failure(site: Site, number: int, bundle: Bundle, failure: Failure) -> None:
    """Tell the node what other sites may know of a failure in the work with this number."""
    if failure.exception is None:
        return

    report = CodeFailure(exception=failure.exception)
    if failure.file in bundle.files:
        file_index = bundle.paths.index(failure.file)
        if bundle.location(file_index, failure.line):
            report = CodeFailure(exception=failure.exception, file=file_index, line=failure.line)

    with contextlib.suppress(OperatorError):  # the work may have ended
        site.ask("PUT", f"/v1/work/{number}/code-failure", msgspec.json.encode(report))
