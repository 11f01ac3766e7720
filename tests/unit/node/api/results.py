"""Result tables as the built-in analysis commits them, and fake nodes that serve them."""

import math

from msgspec.structs import replace

from appliance.analysis.result import ResultTable, encode_tables
from appliance.node.api.results import build_result
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.views.studies import SiteView, StudyDetails, StudyView
from appliance.study_setup.study_file import render_study
from tests.unit.node.api.entries import with_state
from tests.unit.node.api.fake import FakeNode

SITES = ("node0", "node1", "node2")
MARKUP = "[/b]<img src=x onerror=alert(1)> $x^$ \x1b[2J"
COUNTS = {"rows": 2982, "rows_left_out": 0}


def columns(rows):
    return {key: [row[key] for row in rows] for key in rows[0]}


def regression(method, terms, **details):
    rows = [{"term": term, "estimate": estimate, "std_error": error} for term, (estimate, error) in terms.items()]
    return ResultTable(columns(rows), f"{method}: death", method=method, details=details, **COUNTS)


def survival(hazards, step=30):
    """Exponential curves to day 3600. The number at risk is hidden at day 1200."""
    rows = [
        {
            "group": group,
            "time": time,
            "at_risk": "hidden" if time == 1200 else round(1500 * math.exp(-1.2 * hazard * time)),
            "events": "<10",
            "censored": "<10",
            "survival": math.exp(-hazard * time),
            "std_error": 0.0004 * time**0.5,
        }
        for group, hazard in hazards.items()
        for time in range(0, 3601, step)
    ]
    details = {"time": "days", "step": step, "log_rank": 23.7, "log_rank_df": len(hazards) - 1}
    return ResultTable(columns(rows), "survival: death, by hormon", method="survival", details=details, **COUNTS)


def summary(groups, variable="age"):
    empty = dict.fromkeys(
        ("variable", "level", "group", "count", "missing", "percent", "mean", "sd", "q1", "median", "q3")
    )
    lines = [
        {"variable": "rows", "count": 1491},
        {
            "variable": variable,
            "count": 1491,
            "missing": 0,
            "mean": 55.06,
            "sd": 12.95,
            "q1": 45,
            "median": 54.5,
            "q3": 65,
        },
        {"variable": "grade", "level": "2", "count": 794, "missing": 12, "percent": 53.685},
        {"variable": "grade", "level": "missing", "count": "<10", "missing": 12},
    ]
    rows = [empty | line | {"group": group} for line in lines for group in groups]
    return ResultTable(columns(rows), "summary: by hormon", method="summary", **COUNTS)


TYPICAL = {
    "summary": summary(["all", "hormon=0", "hormon=1"]),
    "survival": survival({"hormon=0": 0.00015, "hormon=1": 0.0003}),
    "cox": regression(
        "cox", {"age": (0.0163, 0.00224), "grade": (0.414, 0.07), "hormon=1": (-0.011, 0.0893)}, events=1272
    ),
}
FAILED = ResultTable(title="logistic: death", method="logistic", error="age separates the outcome")
_EXTREME_TERMS = {
    "intercept": (-40.0, 2.0),
    "income": (2.5e-8, 3e-9),
    "readmission_within_thirty_days_of_discharge_from_intensive_care=yes": (12.0, 9.0),
    MARKUP: (-3.0, 0.1),
}
EXTREME = {
    "summary": summary([f"hospital=university hospital {number}" for number in range(9)], MARKUP),
    "survival": survival({f"_{MARKUP}{number}": 0.0001 * number for number in range(1, 6)}, step=1),
    "logistic": regression("logistic", _EXTREME_TERMS | {"overflow": (900.0, 400.0)}),
    "linear": regression("linear", _EXTREME_TERMS | {"huge": (3.2e15, 1e12)}, residual_df=40),
    "own": ResultTable({"=name": ["=1+1", "<10", "-1", 'a,"b"', MARKUP], "value": [1 / 3, None, 10**30, True, 1e-300]}),
    "failed": replace(FAILED, error=MARKUP),
}


def add_analysis(node: FakeNode, name="breast", tables=None, error="", **changes) -> None:
    """Add an analysis, which is running if it has no ``tables``. ``changes`` apply to its view."""
    study = Study(name, task=TaskSettings("statistics", "patients", kind="analysis"), privacy=Privacy("sum"))
    sites = dict.fromkeys(SITES, SiteView("waiting"))
    view = StudyView(name, "training", "is running: sum 4", 3, None, None, None, sites, is_analysis=True, sums=3)
    if tables is not None:
        error = error or "; ".join(table.error for table in tables.values() if table.error)
        text = f"finished: it has failed: {error}" if error else "finished: it has its result after 9 sums"
        view = with_state(view, state="finished", text=text, sums=9, has_result=True, has_failed=bool(error))
        as_given = replace(study, task=TaskSettings("own:analysis", kind="analysis"))  # no options describe the tables
        node.results[name] = build_result(as_given, SITES, 9, encode_tables(tables), error)
    else:
        node.results[name] = None
    node.details = [each for each in node.details if each.study.name != name]
    node.details.append(
        StudyDetails(with_state(view, **changes), study, study.digest, "node1", 1.79e9, file=render_study(study))
    )
