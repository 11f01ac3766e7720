"""An analysis whose first sum lasts until its control file is emptied."""

import time
from pathlib import Path


def analysis(rows, options):
    control_file, values = Path(options["control_file"]), rows.numbers("x")
    if control_file.read_text() == "wait":
        control_file.write_text("waiting")
    while control_file.read_text() == "waiting":
        time.sleep(0.02)
    (total,) = yield [values.sum()]
    return {"sum": {"x": [total]}}
