"""Keeps what a site has recorded since its backup about the studies that it viewed, and the origins of their code."""

import contextlib
from pathlib import Path

from appliance.common.errors import OperatorError, StateError
from appliance.consent.code_origins import ORIGINS_FILE, read_origins, write_origins
from appliance.node.api.reviews import REVIEWS_FILE, read_reviews, write_reviews


def merge_review_records(staged: Path, state: Path) -> list[Path]:
    """Merge the records in ``state`` into an unpacked backup. Return the staged files that may have been rewritten."""
    merged = []
    for name, merge in ((REVIEWS_FILE, _merge_reviews), (ORIGINS_FILE, _merge_origins)):
        if not (staged / name).is_file():
            continue
        current = state / name
        if current.is_file() and not current.is_symlink():
            merge(staged, state)
            merged.append(staged / name)
    return merged


def _merge_reviews(staged: Path, state: Path) -> None:
    reviews = {}
    for directory in (staged, state):
        with contextlib.suppress(OperatorError, StateError):  # the other copy replaces a damaged one
            reviews.update(read_reviews(directory))
    if reviews:
        write_reviews(staged, reviews)


def _merge_origins(staged: Path, state: Path) -> None:
    origins = {}
    for directory in (staged, state):
        with contextlib.suppress(StateError):  # the other copy replaces a damaged one
            for origin in read_origins(directory):
                origins[origin.study] = origin
    if origins:
        write_origins(staged, list(origins.values()))
