"""The entries of ``task.options.analyses``."""

import math
from fractions import Fraction
from typing import Annotated, Any

from msgspec import Meta, field

from appliance.protocol.settings import Section

MAX_TIMES = 12
_Names = Annotated[list[str], Meta(min_length=1)]
_Duration = Annotated[float, Meta(ge=1e-20, le=1e20)]
COLUMN_KEYS = ("outcome", "time", "event", "by", "exposure", "weights")
"""The keys that name one column."""


class Method(Section, frozen=True, kw_only=True):
    """One entry of ``analyses``.

    Attributes:
        name, title: the name of its table, and the title of its plot.
        where: its own conditions, besides those of the study.
        require: further columns in which its rows must have a value.
    """

    method: str
    name: str = ""
    title: Annotated[str, Meta(max_length=200)] | None = None
    where: dict[str, Any] = field(default_factory=dict)
    require: list[str] = field(default_factory=list)


class Count(Method, frozen=True):
    by: str | None = None


class Summary(Method, frozen=True):
    by: str | None = None
    variables: _Names | None = None


class Survival(Method, frozen=True):
    """``times`` are those at which the survival and the number at risk are shown."""

    time: str
    event: str
    step: _Duration
    until: _Duration
    by: str | None = None
    times: Annotated[list[Annotated[float, Meta(ge=0)]], Meta(max_length=MAX_TIMES)] = field(default_factory=list)

    @property
    def steps(self) -> int:
        """The number of steps after time 0. The last one ends at ``until``, so it may be shorter."""
        return math.ceil(Fraction(repr(self.until)) / Fraction(repr(self.step)) - Fraction(1, 10**9)) or 1


class Regression(Method, frozen=True, kw_only=True):
    """
    Attributes:
        terms: columns, and interactions as ``a:b``.
        by, site_estimates: add a table with a separate fit for each value of a category, or for each site.
        robust: whether the covariance is the sandwich estimate. It is the default with ``weights``.
    """

    terms: _Names
    by: str | None = None
    site_estimates: bool = False
    weights: str | None = None
    robust: bool | None = None

    @property
    def is_robust(self) -> bool:
        return self.weights is not None if self.robust is None else self.robust

    @property
    def subgroup_table(self) -> str:
        return f"{self.name}-subgroups"

    @property
    def site_table(self) -> str:
        return f"{self.name}-sites"


class Cox(Regression, frozen=True):
    time: str
    event: str
    ph_test: bool = False


class Glm(Regression, frozen=True):
    outcome: str
    by_site: bool = False


class Linear(Glm, frozen=True):
    pass


class Logistic(Glm, frozen=True):
    pass


class Poisson(Glm, frozen=True):
    exposure: str | None = None


METHODS = {each.__name__.lower(): each for each in (Count, Summary, Linear, Logistic, Poisson, Survival, Cox)}


def table_names(analysis: Method) -> list[str]:
    """Return the names of an analysis's tables."""
    if not isinstance(analysis, Regression):
        return [analysis.name]
    return [
        analysis.name,
        *[analysis.subgroup_table] * bool(analysis.by),
        *[analysis.site_table] * analysis.site_estimates,
    ]
