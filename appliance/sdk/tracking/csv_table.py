"""Results as one CSV table."""

import csv
import io
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from appliance.common.ids import StudyName, Version
from appliance.sdk.tracking.results import KEY_COLUMNS, NOTE_COLUMN, Result


def render_csv(results: Sequence[Result], best: Mapping[StudyName, Version]) -> str:
    """Return a header and one row for each result. ``best`` has the best version of each study that has one."""
    # The evaluated versions come first, so that the metrics precede the other values.
    longest_first = sorted(results, key=lambda result: len(result.values), reverse=True)
    all_names: list[str] = []
    for result in longest_first:
        all_names.extend(result.values)
    if any(result.entry.epsilon_note for result in results):
        all_names.append(NOTE_COLUMN)
    names = list(dict.fromkeys(all_names))

    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow([*KEY_COLUMNS, *names])
    for entry, round_, site, values in results:
        time = datetime.fromtimestamp(entry.committed_at, UTC).isoformat(timespec="seconds")
        is_best = best.get(entry.study) == entry.version
        key_cells = [entry.study, entry.version, round_, site, is_best, entry.rolled_back_to, time]
        by_name = {**values, NOTE_COLUMN: entry.epsilon_note}
        value_cells = [by_name.get(name) for name in names]
        writer.writerow([*key_cells, *value_cells])
    return text.getvalue()
