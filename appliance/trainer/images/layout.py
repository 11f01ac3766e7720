"""Recognizes from images' paths that the directories are not classes, or that they hold masks or patients."""

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from appliance.common.data_problems import DataError
from appliance.common.shell import format_command
from appliance.trainer.images.directory import SPLIT_NAME, format_examples

_PATIENT = re.compile(r"(?i)(?<![a-z])((?:patient|subject|person|case|sub|pat)[ _-]?)[0-9]+")
_PART = re.compile(r"(?i)(.*[ _-])?(part|batch|fold|chunk|shard|images?)[ _-]?[0-9]+")
_CONTAINER = re.compile(r"(?i)images?|imgs?|masks?|labels|annotations?|segmentations?|ground[ _-]?truth|gt")
_MASK_DIRECTORY = re.compile(r"(?i)/(masks?|segmentations?|ground[ _-]?truth)/")
_MASK_SUFFIX = re.compile(r"(?i)[ _.-](mask|seg|segmentation|superpixels|gt)([ _-]?[0-9]+)?$")
_MIN_PATIENT_DIRECTORIES = 5
_MIN_PATIENTS = 10


def find_objections(files: Sequence[str], classes: Sequence[str]) -> list[str]:
    """Return why class directories seem to give wrong labels. ``classes`` has each file's class."""
    objections = []
    patterns = (SPLIT_NAME, _PART, _CONTAINER, _PATIENT)
    names = sorted(set(classes))
    suspect = [name for name in names if any(pattern.fullmatch(name) for pattern in patterns)]
    if len(suspect) > 1 or suspect == names:
        objections.append(f"these directories seem not to be classes: {format_examples(suspect)}")

    if masks := _find_masks(files):
        objections.append(f"{len(masks)} files seem to be masks, but count as images: {format_examples(masks)}")
    return objections


def _find_masks(files: Sequence[str]) -> list[str]:
    stems = {file: os.path.splitext(file)[0] for file in files}
    known_stems = set(stems.values())

    masks = []
    for file, stem in stems.items():
        original = _MASK_SUFFIX.sub("", stem)
        is_beside_original = original != stem and original in known_stems
        if is_beside_original or _MASK_DIRECTORY.search(file):
            masks.append(file)
    return masks


def find_patient_pattern(files: Sequence[str]) -> str:
    """Return an expression that finds a patient in every path, as in CheXpert; empty if there is none."""
    matches = [match for match in map(_PATIENT.search, files) if match]
    words = {match[1] for match in matches}
    patients = {match[0] for match in matches}
    if len(matches) < len(files) or len(words) != 1 or len(patients) < _MIN_PATIENTS:
        return ""
    return f"{words.pop()}[0-9]+"


def describe_few_groups(groups: Sequence[str]) -> str:
    """Return a warning if the images' groups are so few that they may be a trial's arms; otherwise an empty string."""
    names = sorted(set(groups))
    if not names or "" in names or len(names) >= _MIN_PATIENTS:
        return ""
    return (
        f"only {len(names)} groups decide the split ({format_examples(names)}); unless they are patients, correct "
        "task.options.group, or columns.group in node.toml"
    )


def describe_patients(files: Sequence[str]) -> str:
    """Return the warning for a split without groups if the paths seem to name patients; otherwise an empty string."""
    matches = [match for match in map(_PATIENT.search, files) if match]
    patients = Counter(match[0] for match in matches)
    repeated = [name for name, count in patients.items() if count > 1]
    if repeated:
        pattern = f"{matches[0][1]}[0-9]+"
    else:
        directories = Counter(os.path.dirname(file) for file in files if file.count("/") > 1)
        repeated = [name for name, count in directories.items() if count > 1]
        pattern = "^[^/]+/([^/]+)/"
        if len(repeated) < _MIN_PATIENT_DIRECTORIES:
            return ""

    return (
        f"the paths seem to name patients ({format_examples(repeated, limit=3)}), whose images would both train and "
        f"validate; set task.options.group, as study new {format_command(['--group', pattern])} does"
    )


def find_group(root: Path, file: str, pattern: str) -> str:
    """Return what the pattern captures in a file's path, or the whole match if the pattern has no capturing group."""
    match = re.search(pattern, file)
    if match is None:
        group = ""
    elif match.re.groups:
        group = "/".join([captured for captured in match.groups() if captured])
    else:
        group = match[0]

    if not group:
        raise DataError(
            f"{root}: task.options.group finds no patient in {format_examples([file])}",
            remedy="rename the file, or name the patients' column of a table of labels (columns.group in node.toml)",
        )
    return group
