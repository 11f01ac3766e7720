"""What ``test_row_identities.py`` shares with other tests."""

import re
from functools import partial

from appliance.tables.report_lines import WarningLine
from appliance.trainer.tabular.predict import predict
from tests.unit.trainer.changing_table import ChangingSite, make_rows

ROWS = make_rows(range(300))


def started(directory, rows=ROWS, **settings):
    directory.mkdir(exist_ok=True)
    site = ChangingSite(directory, **settings)
    site.run(rows)
    return site


def predict_table(site, name="rows.csv", **options):
    """Return the number of rows behind the results of a prediction, and whether it warns of trained rows."""
    lines = []
    find = partial(site.history.find_trained, 1.0, site.directory / name, **options)
    model = site.session.trainer.initial_model()
    target = site.directory / "out.csv"
    predict(site.study.task.options, model, site.directory / name, target, report=lines.append, find_trained=find)

    counts = re.findall(r"of (\d+) rows with", "\n".join(lines))
    return sum(map(int, counts)), any(
        isinstance(line, WarningLine) and ("trained" in line or "not compared" in line) for line in lines
    )
