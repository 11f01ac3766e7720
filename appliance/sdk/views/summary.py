"""The summary of a model's result: ``/v1/studies/NAME/summary``. The node formats all numbers."""

from typing import Literal

from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Version
from appliance.protocol.metrics import BUILTIN_METRICS

CUSTOM_PREFIX = "own."
THRESHOLD_METRICS = frozenset({"sensitivity", "specificity", "precision", "accuracy", "f1"})
"""The metrics that depend on a binary classifier's decision threshold."""

Role = Literal["internal", "external", "mixed", "unknown"]
"""An ``internal`` site has trained or selected the model, and an ``external`` site has done neither."""
ModelName = Literal["alone", "global", "personalized"]
Verdict = Literal["better", "worse", "unclear"]


def metric_key(watch: str) -> str:
    """Return the key that a value of ``rounds.watch`` has in a summary."""
    return watch if watch in BUILTIN_METRICS else CUSTOM_PREFIX + watch


class Estimate(Struct, frozen=True, kw_only=True):
    """The value of one metric.

    Attributes:
        lower, upper: the 95 % confidence interval; None if the sums allow none.
        method: the method of the interval, such as "DeLong"; empty without an interval.
        noise_margin: the 99 % margin of the noise of differential privacy; None without that noise.
        is_site_adjusted: whether an AUROC compares only rows of the same site.
        omitted_sites: the sites of the result that a site-adjusted AUROC leaves out.
        text, interval_text: for display, such as "0.687" and "0.631 to 0.743". The latter may be empty.
    """

    value: float
    lower: float | None = None
    upper: float | None = None
    method: str = ""
    noise_margin: float | None = None
    is_site_adjusted: bool = False
    omitted_sites: list[NodeName] = []
    text: str = ""
    interval_text: str = ""


class CalibrationPoint(Struct, frozen=True, kw_only=True):
    """The rows with similar predicted probabilities.

    Attributes:
        predicted: the mean predicted probability of the event.
        observed, lower, upper: the fraction of the rows that have the event, with its 95 % confidence interval.
    """

    rows: int
    events: int
    predicted: float
    observed: float
    lower: float
    upper: float


class Performance(Struct, frozen=True, kw_only=True):
    """A model's results on the rows of one or more sites.

    Attributes:
        name: the site's name, or the group's: "internal", "external", "possibly external" or "all".
        sites: the sites that the results describe.
        rows: the evaluated rows.
        total_rows: the rows that the sites have; None unless the study shares that number.
        events: the evaluated rows of a binary task's second class; None for other tasks, or if it is not shared.
        rows_text: for display, such as "151 of 800".
        estimates: by the keys of ``ResultSummary.metrics``, and a substitute loss. A metric without a value is omitted.
        calibration: the calibration bins, by ascending prediction; empty if there are none.
        has_wide_bins: whether the calibration bins mix rows with very different predictions, so that a plot would
            mislead. A group of several sites then has no points.
        is_withheld: whether all but the rows are withheld, because the figures would reveal a site's small class.
    """

    name: str
    role: Role
    sites: list[NodeName]
    rows: int
    total_rows: int | None = None
    events: int | None = None
    rows_text: str = ""
    estimates: dict[str, Estimate] = {}
    calibration: list[CalibrationPoint] = []
    is_withheld: bool = False
    has_wide_bins: bool = False


class SitePart(Struct, frozen=True, kw_only=True):
    """A site's part in a result.

    Attributes:
        trained: whether the site has trained the model in this study or, in an evaluation, before it. None if that
            is unknown.
        training: for display, such as "trained in 3 of 4 rounds", or "validation only".
        evaluated: whether the site took part in the model's evaluation; None if that is unknown.
        reason: why the site did not evaluate the model; otherwise empty.
    """

    site: NodeName
    role: Role
    trained: bool | None
    training: str
    evaluated: bool | None
    reason: str = ""


class SiteGain(Struct, frozen=True, kw_only=True):
    """One site's models on its own validation set.

    Attributes:
        state: ``absent`` if the site has not approved the study. With ``other rows``, its data or its validation set
            has changed since the study. With ``withheld``, its figures could reveal a small class. Only ``done`` has
            estimates.
        state_text: for display; empty if the state is ``done``.
        version: that of the global model; None if the site has no evaluation of it.
        estimates: by model, and then by the keys of ``Gains.metrics``.
        verdicts: by ``MODEL_vs_BASELINE``. Only disjoint intervals of ``Gains.tested_metric`` give a clear verdict.
    """

    site: NodeName
    state: Literal["pending", "done", "withheld", "few samples", "other rows", "failed", "absent"]
    state_text: str = ""
    samples: int | None = None
    version: Version | None = None
    estimates: dict[ModelName, dict[str, Estimate]] = {}
    verdicts: dict[str, Verdict] = {}


class Gains(Struct, frozen=True, kw_only=True):
    """Each training site's metrics if it trains alone, with the last global model, and with its personalized model.

    Attributes:
        models, metrics: the label of each model and each metric that a site has, by its key.
        tested_metric: the key of the metric by which the models are compared; None if none has an interval.
        notes: the verdicts as sentences, and what limits them.
    """

    models: dict[ModelName, str] = {}
    metrics: dict[str, str] = {}
    tested_metric: str | None = None
    sites: list[SiteGain] = []
    notes: list[str] = []


class ResultSummary(Struct, frozen=True, kw_only=True):
    """The result of a study's best model, and whom it describes.

    Attributes:
        version, digest: the best model; None until a trained model has been evaluated.
        is_final: whether the study has finished.
        event: the name of a binary task's second class; empty for other tasks, or if the study does not name it.
        threshold: the study's decision threshold; None if it states none.
        source_study, source_version: in an evaluation, the study that had the model, and its version there. None in a
            training, or if the model's origin is unknown.
        metrics: the label of each metric that has a value, by its key, most important first. The key of a task's
            custom metric begins with ``own.``.
        main_metrics: the first few keys of ``metrics``, for a short display.
        groups: the results of the internal sites, of the external sites, and of all sites, in this order. If all
            sites have the same role, or their results can't be told apart, there is only one group.
        by_site: each site's results; empty unless the study shares site metrics.
        sites: every site of the study, including the missing ones.
        participation: for display, the sites that "trained", "evaluated" and are "missing", under these headings.
        notes: sentences that a reader needs to interpret the figures. They end with ``StudyView.shared_notes``.
        detail_notes: the ``notes`` that a short display of the groups' main metrics can omit.
        method_notes: the ``notes`` that describe the method, and say nothing about this result.
        gains: who gains from the study; None unless it has ``privacy.site_gains``.
    """

    study: str
    version: Version | None = None
    digest: Digest | None = None
    is_final: bool = False
    event: str = ""
    threshold: float | None = None
    source_study: str | None = None
    source_version: Version | None = None
    metrics: dict[str, str] = {}
    main_metrics: list[str] = []
    groups: list[Performance] = []
    by_site: list[Performance] = []
    sites: list[SitePart] = []
    participation: dict[str, str] = {}
    notes: list[str] = []
    detail_notes: list[str] = []
    method_notes: list[str] = []
    gains: Gains | None = None
