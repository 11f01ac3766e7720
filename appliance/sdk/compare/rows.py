"""A comparison as rows, for ``Node.compare``."""

from collections.abc import Iterator
from typing import Any

from appliance.sdk.compare.builder import choose_metric
from appliance.sdk.views.comparison import ComparedGroup, ComparedStudy, Comparison, Ranking


def ranked_studies(group: ComparedGroup, metric: str | None) -> Iterator[tuple[ComparedStudy, Ranking | None]]:
    """Yield the studies in the order of their rankings, and then those that are in no ranking."""
    remaining = {study.name: study for study in group.studies}
    rankings = [] if metric is None else group.metrics[metric].rankings
    for ranking in rankings:
        for name in ranking.studies:
            yield remaining.pop(name), ranking
    for study in remaining.values():
        yield study, None


def comparison_rows(comparison: Comparison, wanted_metric: str | None) -> list[dict[str, Any]]:
    """Return one row for each study. Raises OperatorError if no study has the metric."""
    rows = []
    for group, metric in zip(comparison.groups, choose_metric(comparison, wanted_metric), strict=True):
        for study, ranking in ranked_studies(group, metric):
            row = _row(group, study, metric, ranking or Ranking(validation_set="", studies=[]))
            settings = {f"setting.{key}": texts[study.name] for key, texts in comparison.differences.items()}
            rows.append(row | settings)
    return rows


def _row(group: ComparedGroup, study: ComparedStudy, metric: str | None, ranking: Ranking) -> dict[str, Any]:
    estimate = study.estimates.get(metric or "")
    has_best_value = study.name in ranking.best
    sentences = [ranking.verdict, *ranking.caveats, *group.notes]
    return {
        "study": study.name,
        "state": study.state,
        "best": study.version,
        "target": group.title,
        "validation_set": study.validation_set,
        "scope": study.scope,
        "rows": study.rows,
        "metric": metric,
        "value": None if estimate is None else estimate.value,
        "lower": None if estimate is None else estimate.lower,
        "upper": None if estimate is None else estimate.upper,
        "noise_margin": None if estimate is None else estimate.noise_margin,
        "has_best_value": has_best_value,
        "is_clear_winner": has_best_value and ranking.is_clear,
        "note": " ".join(sentence for sentence in sentences if sentence),
    }
