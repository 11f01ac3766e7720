"""The entries of ``task.options.analyses``."""

import math
from fractions import Fraction
from typing import Annotated, Any

from msgspec import Meta, field

from appliance.protocol.settings import Section

MAX_TIMES = 12
_Names = Annotated[list[str], Meta(min_length=1)]
_Duration = Annotated[float, Meta(ge=1e-20, le=1e20)]


class Method(Section, frozen=True, kw_only=True):
    """One entry of ``analyses``.

    Attributes:
        name, title: the name of the analysis's table, and the title of its plot.
        where: the analysis's own conditions, in addition to the study's conditions.
        require: further columns in which the analysis's rows must have a value.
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
    """Kaplan-Meier curves. The survival and the number at risk are shown at ``times``."""

    time: str
    event: str
    step: _Duration
    until: _Duration
    by: str | None = None
    times: Annotated[list[Annotated[float, Meta(ge=0)]], Meta(max_length=MAX_TIMES)] = field(default_factory=list)

    @property
    def steps(self) -> int:
        """The number of steps after time 0. The last step ends at ``until``, so it may be shorter."""
        # With repr, the fractions are the decimals of the study file instead of their binary approximations.
        until = Fraction(repr(self.until))
        step = Fraction(repr(self.step))
        tolerance = Fraction(1, 10**9)
        return max(1, math.ceil(until / step - tolerance))


class Regression(Method, frozen=True, kw_only=True):
    """The settings that all regressions share.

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
        if self.robust is not None:
            return self.robust
        return self.weights is not None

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
    validate: bool = False


class Glm(Regression, frozen=True):
    outcome: str
    by_site: bool = False


class Linear(Glm, frozen=True):
    pass


class Logistic(Glm, frozen=True):
    validate: bool = False


class Poisson(Glm, frozen=True):
    exposure: str | None = None


METHODS = {method.__name__.lower(): method for method in (Count, Summary, Linear, Logistic, Poisson, Survival, Cox)}


def is_validated(analysis: Method) -> bool:
    """Return whether an analysis is a model that is validated with each site left out."""
    return isinstance(analysis, Cox | Logistic) and analysis.validate


def table_names(analysis: Method) -> list[str]:
    """Return the names of an analysis's tables."""
    names = [analysis.name]
    if isinstance(analysis, Regression):
        if analysis.by:
            names.append(analysis.subgroup_table)
        if analysis.site_estimates:
            names.append(analysis.site_table)
    return names


def columns_by_key(analysis: Method) -> dict[str, str]:
    """Return the settings of an analysis that each name one column, such as ``{"outcome": "age", "by": "sex"}``."""
    columns: dict[str, str | None] = {}
    if isinstance(analysis, Glm):
        columns["outcome"] = analysis.outcome
    if isinstance(analysis, Survival | Cox):
        columns["time"] = analysis.time
        columns["event"] = analysis.event
    if isinstance(analysis, Count | Summary | Survival | Regression):
        columns["by"] = analysis.by
    if isinstance(analysis, Poisson):
        columns["exposure"] = analysis.exposure
    if isinstance(analysis, Regression):
        columns["weights"] = analysis.weights

    return {key: column for key, column in columns.items() if column is not None}


def outcome_column(analysis: Method) -> str:
    """Return the column of an analysis's outcome or event; "" for a count or a summary."""
    if isinstance(analysis, Glm):
        return analysis.outcome
    if isinstance(analysis, Survival | Cox):
        return analysis.event
    return ""
