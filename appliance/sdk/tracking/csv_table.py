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
    names = dict.fromkeys(name for each in sorted(results, key=lambda each: -len(each.values)) for name in each.values)
    if any(each.entry.epsilon_note for each in results):
        names[NOTE_COLUMN] = None

    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow([*KEY_COLUMNS, *names])
    for entry, round_, site, values in results:
        time = datetime.fromtimestamp(entry.committed_at, UTC).isoformat(timespec="seconds")
        is_best = best.get(entry.study) == entry.version
        keys = entry.study, entry.version, round_, site, is_best, entry.rolled_back_to, time
        cells = {**values, NOTE_COLUMN: entry.epsilon_note}
        writer.writerow([*keys, *map(cells.get, names)])
    return text.getvalue()
