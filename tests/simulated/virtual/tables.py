"""Synthetic tables for virtual nodes."""

import numpy as np

from appliance.protocol.settings import Data, TaskSettings


def table_plan(folder, column_count, rows=600, sites=5, **more_options):
    """Write a table for each site, and return the arguments of ``running`` for a study that classifies its rows."""
    rng = np.random.default_rng(0)
    columns = [f"x{number}" for number in range(column_count)]
    tables = []
    for site in range(sites):
        features = rng.normal(size=(rows, column_count))
        labels = features.sum(1) > rng.logistic(size=len(features))
        path = folder / f"{site}.csv"
        np.savetxt(path, np.c_[features, labels], "%.4g", ",", header=",".join([*columns, "y"]), comments="")
        tables.append(Data("table", path))

    options = {"label": "y", "numbers": columns, "classes": ["0", "1"], **more_options}
    task = TaskSettings("tabular", "table", options=options)
    return {"task": task, "data": tables[0], "data_per_node": tuple(tables)}
