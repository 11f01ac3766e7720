"""Finds the files of ``study new --weights``, and pins them in a drafted study that runs code."""

import dataclasses
import hashlib
import os
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.sizes import format_size
from appliance.drafting.draft import Draft, PinnedFile
from appliance.drafting.study_edits import with_keys
from appliance.protocol.bundle import MAX_FILES, validate_paths

_CACHED_MODEL_PREFIX = "models--"
"""Begins the name of a model's directory in Hugging Face's cache."""
_BASE_MODEL_LINE = re.compile(r"(?m)^(# )?base_model *=.*\n")
_BASE_MODEL_EXAMPLE = re.compile(r"(?m)^# base_model *=.*\n")
_LORA_OPTIONS = {"rank", "max_tokens"}


def find_weights(paths: Sequence[Path], code_dir: Path | None, bundled: Collection[str]) -> dict[str, PinnedFile]:
    """Return the files at and below these paths, by the names under which the code finds them. Raises OperatorError.

    Args:
        code_dir: the directory of the study's code, if it is known.
        bundled: the files of the study's bundle. They are not pinned again, so that sites can review them.
    """
    found: dict[str, Path] = {}
    for path in paths:
        for name, file in _list_files(path, code_dir).items():
            if name in found and not found[name].samefile(file):
                raise OperatorError(
                    f"--weights: {found[name]} and {file} would both be named {name}", remedy="rename one"
                )
            found[name] = file

    for name in found.keys() & set(bundled):
        if code_dir is not None and found[name].resolve() == (code_dir / name).resolve():
            del found[name]
    if not found:
        raise OperatorError("--weights names only files that the bundle has", remedy="remove it")

    try:
        validate_paths([*bundled, *found])
    except OperatorError as error:
        raise OperatorError(f"--weights: {error}") from None
    return {name: _pin(file) for name, file in found.items()}


def _list_files(path: Path, code_dir: Path | None) -> dict[str, Path]:
    """Return the files of one value of ``--weights``, by name."""
    if path.name.startswith(_CACHED_MODEL_PREFIX) and (path / "snapshots").is_dir():
        raise OperatorError(
            f"--weights: {path} has all revisions of a model", remedy="name one directory in its snapshots"
        )

    files = {}
    try:
        for name, file in _walk(path, _choose_name(path, code_dir)):
            files[name] = file
            if len(files) > MAX_FILES:
                raise OperatorError(
                    f"--weights: {path} has more than {MAX_FILES} files", remedy="name the model's directory"
                )
    except OSError as error:
        raise OperatorError(f"--weights: {error.filename} can't be read ({error.strerror})") from None
    if not files:
        raise OperatorError(f"--weights: {path} has no files, except hidden ones")
    return files


def _choose_name(path: Path, code_dir: Path | None) -> str:
    """Return the path relative to the code, or else to the working directory, or else its last part."""
    absolute = Path(os.path.abspath(path))
    # The last part is not resolved, because the code knows a link by its own name.
    spellings = (absolute, absolute.parent.resolve() / absolute.name)
    for root in (code_dir or Path(), Path()):
        for spelling, directory in zip(spellings, (Path(os.path.abspath(root)), root.resolve()), strict=True):
            if directory.is_relative_to(spelling):
                raise OperatorError(
                    f"--weights: {path} contains the code or the study", remedy="name the model's own files"
                )
            if spelling.is_relative_to(directory):
                return spelling.relative_to(directory).as_posix()

    repository = absolute.parent.parent.name
    if absolute.parent.name == "snapshots" and repository.startswith(_CACHED_MODEL_PREFIX):
        return repository.rpartition("--")[2]  # the snapshot's own name is a commit hash
    return absolute.name


def _walk(path: Path, name: str) -> Iterator[tuple[str, Path]]:
    """Yield the name and the path of each file that is not hidden, following links. Raises OSError."""
    path.stat()  # a missing file or a broken link must not be skipped
    if path.is_file():
        yield name, path
        return

    if path.is_symlink() and path.parent.resolve().is_relative_to(path.resolve()):
        raise OperatorError(f"--weights: {path} is a link to a directory that contains it", remedy="remove the link")
    for child in sorted(path.iterdir()):
        if not child.name.startswith(".") and child.name != "__pycache__":
            yield from _walk(child, f"{name}/{child.name}")


def _pin(path: Path) -> PinnedFile:
    try:
        with path.open("rb") as file:
            file_hash = hashlib.file_digest(file, "sha256").hexdigest()
            return PinnedFile(path=path.absolute(), digest=f"sha256:{file_hash}", size=file.tell())
    except OSError as error:
        raise OperatorError(f"--weights: {path} can't be read ({error.strerror})") from None


def with_weights(draft: Draft, weights: Mapping[str, PinnedFile]) -> Draft:
    """Return a draft whose ``task.files`` has exactly these files. Raises OperatorError."""
    digests = {name: file.digest for name, file in weights.items()}
    pinned_before = tomllib.loads(draft.text)["task"].get("files", {})
    unpinned = sorted(pinned_before.keys() - digests.keys())
    text = with_keys(draft.text, "task.files", dict.fromkeys(unpinned) | digests)

    size = format_size(sum(file.size for file in weights.values()))
    if len(weights) == 1:
        heading = f"this file ({size}) is pinned, and not sent:"
    else:
        heading = f"these {len(weights)} files ({size}) are pinned, and not sent:"
    report = [*draft.report, ("weights", heading)]
    report += [("", name) for name in weights]
    warnings = list(draft.warnings)
    if unpinned:
        warnings.append(
            f"--weights replaces task.files, so the study does not pin {', '.join(unpinned)}. Repeat --weights for "
            "each file that the code loads."
        )
    return dataclasses.replace(draft, text=text, report=report, warnings=warnings, weights=dict(weights))


def with_base_model(draft: Draft, paths: Sequence[Path], code_dir: Path | None) -> Draft:
    """Make the directory of ``--weights`` the base model of the LoRA template. Any other draft stays as it is."""
    options = tomllib.loads(draft.text)["task"].get("options", {})
    if not _LORA_OPTIONS.issubset(options) or not _BASE_MODEL_LINE.search(draft.text):
        return draft

    models = [path for path in paths if (path / "config.json").is_file()]
    if len(models) != 1:
        raise OperatorError(
            "--weights: the LoRA template needs one directory with a config.json, as save_pretrained writes it"
        )

    name = _choose_name(models[0], code_dir)
    text = _BASE_MODEL_EXAMPLE.sub("", draft.text)
    text = with_keys(text, "task.options", {"base_model": name})
    return dataclasses.replace(draft, text=text, report=[*draft.report, ("base model", name)])


def find_omitted(entries: Sequence[str], pinned: Collection[str]) -> list[str]:
    """Return those of a bundle's omitted entries that the study does not pin either.

    The records that ``hf download`` leaves in a pinned directory are not returned, because no code needs them.
    """
    omitted = []
    for entry in entries:
        name = entry.removesuffix(" (a link)")
        if name.endswith("/.cache/"):
            name = name.removesuffix(".cache/")
        has_pinned_file = name.endswith("/") and any(file.startswith(name) for file in pinned)
        if name not in pinned and not has_pinned_file:
            omitted.append(entry)
    return omitted
