"""The study and the tables of an analysis on virtual nodes."""

from pathlib import Path

import numpy as np

from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.loading.task_code import code_digest


def analysis(function="moments", *, rounds=Rounds(), options=None, **privacy):  # noqa: B008 - frozen
    name = f"toy_analysis:{function}"
    task = TaskSettings(name, "table", code_digest(name, Path(__file__).parent), options=options or {}, kind="analysis")
    return Study("stats", task=task, rounds=rounds, privacy=Privacy("sum", **privacy))


def write_rows(cluster, site, rows):
    path = cluster.folder / f"{site}.csv"
    path.write_text("id,x\n" + "".join(f"{number},{x!r}\n" for number, x in enumerate(rows.tolist())))
    return path


def add_tables(cluster, rows=None):
    """Give each site a table, from its next start."""
    for site, config in cluster.configs.items():
        path = write_rows(cluster, site, np.arange(9.0) if rows is None else rows[site])
        cluster.configure([site], data={**config.data, "table": Data("table", path)})
