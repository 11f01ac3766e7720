"""Decides whether a study of trees is so small that worker processes would cost more time than they save."""

import os
from collections.abc import Sequence

from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.task_types.tabular_options import parse_options

MAX_BYTES = 30 * 10**6
"""With this much CSV text, a study's rounds take about as long as a few workers need to import PyTorch."""
_SITE_BYTES = 2 * 10**6
"""A site's fixed cost in each round equals that of this much text."""
_COMPRESSION = 10
"""How much more another format, such as Parquet, may hold than its size suggests."""


def is_small_tree_study(study: Study, tables: Sequence[Data]) -> bool:
    """Return whether the sites should train in the command's own process. The results don't depend on it."""
    if not study.kind.sums_histograms:
        return False

    total = 0
    for table in tables:
        if table.path is None or not os.path.isfile(table.path):
            return False
        factor = 1 if table.path.suffix == ".csv" else _COMPRESSION
        total += _SITE_BYTES + factor * table.path.stat().st_size

    classes = len(parse_options(study.task.options).classes)
    scores_per_row = classes if classes > 2 else 1
    return scores_per_row * total <= MAX_BYTES
