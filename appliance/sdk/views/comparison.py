"""The comparison of several studies' best models: ``/v1/comparison``."""

from msgspec import Struct

from appliance.common.ids import Version
from appliance.protocol.metrics import MetricDirection
from appliance.sdk.views.summary import Estimate


class ComparedStudy(Struct, frozen=True, kw_only=True):
    """A study's best model.

    Attributes:
        version: None until a trained model has been evaluated.
        validation_set: a letter that only studies with comparable metrics share; empty without a ``version``.
        scope: the sites that the figures describe, such as "internal sites"; empty if all sites have one role.
        rows, rows_text: the number of evaluated rows, and the same for display.
        estimates: by the keys of ``Comparison.metrics``. Empty if they are withheld.
    """

    name: str
    state: str
    version: Version | None = None
    validation_set: str = ""
    scope: str = ""
    rows: int | None = None
    rows_text: str = ""
    estimates: dict[str, Estimate] = {}


class Ranking(Struct, frozen=True, kw_only=True):
    """What one metric says about the studies of one validation set.

    Attributes:
        studies: the best first, if they can be ranked. Studies without a value come last.
        best: the studies with the best value; empty if they can't be ranked, or all have the same value.
        is_clear: whether one study's interval is better than all others, and no caveat applies.
        verdict: the conclusion, for display; empty for a single study.
        caveats: sentences on why the values may not be comparable.
    """

    validation_set: str
    studies: list[str]
    best: list[str] = []
    is_clear: bool = False
    verdict: str = ""
    caveats: list[str] = []


class ComparedMetric(Struct, frozen=True, kw_only=True):
    """A metric that any of the studies has. ``better`` is None if no direction is known to be better."""

    label: str
    better: MetricDirection | None
    rankings: list[Ranking]


class ComparedGroup(Struct, frozen=True, kw_only=True):
    """The studies that predict the same target on one dataset.

    Attributes:
        metrics: by the keys of ``ResultSummary.metrics``, beginning with the first study's monitored metric.
        notes: sentences on how the validation sets differ; empty if there is only one.
    """

    title: str
    studies: list[ComparedStudy]
    metrics: dict[str, ComparedMetric]
    notes: list[str] = []

    def has_interval(self, key: str) -> bool:
        """Return whether any of the studies has a confidence interval for a metric."""
        return any(study.estimates[key].interval_text for study in self.studies if key in study.estimates)


class Comparison(Struct, frozen=True, kw_only=True):
    """Several studies side by side.

    Attributes:
        differences: for each script argument and each setting that differs, the text of its value by study.
    """

    groups: list[ComparedGroup]
    differences: dict[str, dict[str, str]]
