"""Studies and models as rows of a table: flat, with plain values, for example for pandas."""

from datetime import UTC, datetime
from typing import Any

import msgspec

from appliance.operator.views import LineageEntry, StudyDetails
from appliance.words.measures import KNOWN, MetricSpec
from appliance.words.models import Metrics

Row = dict[str, Any]
"""Numbers, texts, datetimes with a time zone, and None."""


def model_row(entry: LineageEntry) -> Row:
    """Return a model's entry in the lineage as a row."""
    facts = msgspec.structs.asdict(entry)
    del facts["metrics"]
    return {
        "study": facts.pop("study"),
        "version": facts.pop("version"),
        **_figures(entry.metrics),
        **facts,
        "absent": "; ".join(f"{node}: {reason}" for node, reason in entry.absent.items()),
        "committed_at": datetime.fromtimestamp(entry.committed_at, UTC),
    }


def study_row(found: StudyDetails) -> Row:
    """Return a study's state, and how good its best model is, as a row."""
    view, best = found.view, found.view.best
    return {
        "study": view.name,
        "state": view.state,
        "newest": None if view.model is None else view.model.version,
        "best": None if best is None else best.version,
        **_figures(None if best is None else best.metrics),
        "epsilon": view.epsilon,
        "text": "; ".join(filter(None, (view.text, view.approvals))),
        "description": found.study.description,
        "started_by": found.by,
        "started_at": datetime.fromtimestamp(found.at, UTC),
        "digest": found.study.digest,
    }


def _figures(metrics: Metrics | None) -> Row:
    """Return the metrics that every study has, then the task's own ones, which may have any names."""
    known = {
        name: None if metrics is None else MetricSpec(name, better).value_of(metrics) for name, better in KNOWN.items()
    }
    own = {} if metrics is None else {f"own.{name}": value for name, value in metrics.own.items()}
    return {**known, **own, "held_out": None if metrics is None else metrics.samples}
