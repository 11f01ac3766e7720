"""Confidence intervals, p-values and ratios. They need ``exp`` and ``log``, so they are not part of a committed result.

The distributions are computed here because SciPy is installed only with the trainer.
"""

import functools
import math
from collections.abc import Callable

from msgspec.structs import replace

from appliance.analysis.result import Cell, ResultTable

CONCORDANCES = ("c_index_apparent", "c_index_validated")
"""The details of a validated model. Each has further details that end in ``_std_error``, ``_lower`` and ``_upper``."""
_Z = 1.959963984540054
"""The 97.5 % quantile of the normal distribution."""
_MAX_EXPONENT = 709
"""``math.exp`` overflows just above this argument."""
_MAX_NUMBER = 1e300
_REGRESSIONS = {"linear", "logistic", "poisson", "cox"}
_MAX_CHI_SQUARED_DF = 1000


def with_inference(table: ResultTable) -> ResultTable:
    """Add 95 % intervals, p-values and ratios to a table of a built-in method. Return any other table unchanged."""
    tests = [replace(test, p=_chi_squared_p(test.statistic, test.df)) for test in table.tests]
    table = replace(table, tests=tests)

    if "std_error" not in table.columns:
        return table
    if table.method in _REGRESSIONS and "estimate" in table.columns:
        return _with_concordance_intervals(_with_wald_tests(table))
    if table.method == "survival" and "survival" in table.columns:
        return _with_survival_intervals(table)
    return table


def _number(cell: Cell) -> float:
    """Return NaN for anything but a number: a plug-in may name a built-in method, and put anything in its table."""
    if isinstance(cell, int | float) and abs(cell) < _MAX_NUMBER:
        return float(cell)
    return math.nan


def _cells(values: list[float]) -> list[Cell]:
    return [value if math.isfinite(value) else None for value in values]


def _exp(value: float) -> float:
    return math.inf if value > _MAX_EXPONENT else math.exp(value)


def _with_wald_tests(table: ResultTable) -> ResultTable:
    """Add intervals and p-values: from Student's distribution for a linear model, else from the normal distribution."""
    estimates = [_number(cell) for cell in table.columns["estimate"]]
    errors = [_number(cell) for cell in table.columns["std_error"]]

    tails: list[Callable[[float], float]] = [_normal_tails] * len(estimates)
    quantiles = [_Z] * len(estimates)
    if table.method == "linear":
        dfs = _residual_dfs(table)
        # A row without an estimate needs no degrees of freedom.
        dfs = [1 if math.isnan(estimate) else df for estimate, df in zip(estimates, dfs, strict=True)]
        if not all(df >= 1 for df in dfs):
            return table
        tails = [functools.partial(_student_tails, df=df) for df in dfs]
        quantiles = [_student_quantile(df) for df in dfs]

    lower = []
    upper = []
    p_values = []
    for estimate, error, quantile, tail in zip(estimates, errors, quantiles, tails, strict=True):
        lower.append(estimate - quantile * error)
        upper.append(estimate + quantile * error)
        if error > 0:
            statistic = abs(estimate / error)
            p_values.append(tail(statistic))
        else:
            p_values.append(math.nan)

    added = {"lower": _cells(lower), "upper": _cells(upper), "p": _cells(p_values)}
    if table.method != "linear":
        added["ratio"] = _cells([_exp(estimate) for estimate in estimates])
        added["ratio_lower"] = _cells([_exp(bound) for bound in lower])
        added["ratio_upper"] = _cells([_exp(bound) for bound in upper])
    return replace(table, columns=table.columns | added)


def _with_concordance_intervals(table: ResultTable) -> ResultTable:
    """Add intervals that are symmetric in the logit, and therefore stay between 0 and 1."""
    details = dict(table.details)
    for name in CONCORDANCES:
        value = _number(details.get(name))
        error = _number(details.get(f"{name}_std_error"))
        if 0 < value < 1 and error > 0:
            half_width = _Z * error / value / (1 - value)
            details[f"{name}_lower"] = value / (value + (1 - value) * _exp(half_width))
            details[f"{name}_upper"] = value / (value + (1 - value) * _exp(-half_width))
    return replace(table, details=details)


def _residual_dfs(table: ResultTable) -> list[float]:
    """Return the residual degrees of freedom of each estimate. Only a table of several fits has them as a column."""
    if "residual_df" in table.columns:
        return [_number(cell) for cell in table.columns["residual_df"]]

    df = _number(table.details.get("residual_df"))
    return [df] * len(table.columns["estimate"])


def _with_survival_intervals(table: ResultTable) -> ResultTable:
    lower_bounds = []
    upper_bounds = []
    for survival, error in zip(table.columns["survival"], table.columns["std_error"], strict=True):
        lower, upper = _survival_interval(_number(survival), _number(error))
        lower_bounds.append(lower)
        upper_bounds.append(upper)
    added = {"lower": _cells(lower_bounds), "upper": _cells(upper_bounds)}

    details = dict(table.details)
    if "log_rank" in details:
        statistic = _number(details["log_rank"])
        df = _number(details.get("log_rank_df"))
        details["log_rank_p"] = _chi_squared_p(statistic, df)
    return replace(table, columns=table.columns | added, details=details)


def _survival_interval(survival: float, error: float) -> tuple[float, float]:
    """Return the lower and upper bound of a survival probability's 95 % interval.

    The log-log transformation, which lifelines, SAS and Stata use too, keeps the interval between 0 and 1.
    """
    if not 0 < survival < 1:
        return survival, survival

    cumulative_hazard = -math.log(survival)
    half_width = _Z * error / survival / cumulative_hazard
    return survival ** _exp(half_width), survival ** _exp(-half_width)


def _chi_squared_p(statistic: float, df: float) -> float | None:
    """Return the p-value of a chi-squared test; None if an argument is NaN or out of range."""
    if statistic >= 0 and 1 <= df <= _MAX_CHI_SQUARED_DF:
        return _chi_squared_tail(statistic, int(df))
    return None


def _normal_tails(z: float) -> float:
    return math.erfc(z / math.sqrt(2))


def _chi_squared_tail(statistic: float, df: int) -> float:
    """Return the upper tail of the chi-squared distribution (Abramowitz and Stegun, 26.4.4 and 26.4.5)."""
    half = statistic / 2
    if half == 0:
        return 1.0

    terms = []
    for k in range(1, df // 2 + 1):
        power = df / 2 - k
        log_term = power * math.log(half) - half - math.lgamma(power + 1)
        terms.append(math.exp(log_term))

    tail = math.fsum(terms)
    if df % 2 == 1:
        tail += math.erfc(math.sqrt(half))
    return min(1.0, tail)


def _student_tails(t: float, df: float) -> float:
    """Return the probability of both tails of Student's distribution."""
    is_nearly_normal = df > 1e8
    can_be_squared = 1e-100 < t < 1e100
    if is_nearly_normal or not can_be_squared:
        return _normal_tails(t)

    x = df / (df + t * t)
    rest = t * t / (df + t * t)
    if t > 2:
        return _incomplete_beta(x, rest, a=df / 2, b=0.5)
    return 1 - _incomplete_beta(rest, x, a=0.5, b=df / 2)  # the same value, by the function's symmetry


def _incomplete_beta(x: float, rest: float, a: float, b: float) -> float:
    """Return the regularized incomplete beta function, where ``rest`` is 1 - x (Abramowitz and Stegun, 26.5.8)."""
    # The continued fraction is evaluated from its innermost term outwards.
    fraction = 1.0
    for m in range(300, -1, -1):
        even = (m + 1) * (b - m - 1) * x / ((a + 2 * m + 1) * (a + 2 * m + 2))
        odd = -(a + m) * (a + b + m) * x / ((a + 2 * m) * (a + 2 * m + 1))
        fraction = 1 + odd / (1 + even / fraction)

    log_beta = math.lgamma(a) + math.lgamma(b) - math.lgamma(a + b)
    log_prefactor = a * math.log(x) + b * math.log(rest) - log_beta
    return math.exp(log_prefactor) / (a * fraction)


@functools.lru_cache(maxsize=256)
def _student_quantile(df: float) -> float:
    """Return the 97.5 % quantile, by bisection."""
    # The quantile falls from 12.7 for one degree of freedom towards 1.96.
    low = 1.9
    high = 13.0
    for _ in range(50):
        middle = (low + high) / 2
        if _student_tails(middle, df) > 0.05:
            low = middle
        else:
            high = middle
    return high
