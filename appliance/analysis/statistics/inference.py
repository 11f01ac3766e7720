"""Confidence intervals, p-values and ratios. They need ``exp`` and ``log``, so they are not part of a committed result.

The distributions are computed here because SciPy is installed only with the trainer.
"""

import functools
import math
from collections.abc import Callable

from msgspec.structs import replace

from appliance.analysis.result import Cell, ResultTable

_Z = 1.959963984540054
"""The 97.5 % quantile of the normal distribution."""
_MAX_EXPONENT = 709
_MAX_CHI_SQUARED_DF = 1000


def with_inference(table: ResultTable) -> ResultTable:
    """Add 95 % intervals, p-values and ratios to a table of a built-in method. Return any other table unchanged."""
    table = replace(table, tests=[replace(each, p=_chi_squared_p(each.statistic, each.df)) for each in table.tests])
    if table.method in {"linear", "logistic", "poisson", "cox"} and {"estimate", "std_error"} <= set(table.columns):
        return _with_wald_tests(table)
    if table.method == "survival" and {"survival", "std_error"} <= set(table.columns):
        return _with_survival_intervals(table)
    return table


def _number(cell: Cell) -> float:
    """Return NaN for anything but a number: a plug-in may name a built-in method, and put anything in its table."""
    return float(cell) if isinstance(cell, int | float) and abs(cell) < 1e300 else math.nan


def _cells(values: list[float]) -> list[Cell]:
    return [value if math.isfinite(value) else None for value in values]


def _exp(value: float) -> float:
    return math.inf if value > _MAX_EXPONENT else math.exp(value)


def _with_wald_tests(table: ResultTable) -> ResultTable:
    estimates, errors = ([_number(cell) for cell in table.columns[key]] for key in ("estimate", "std_error"))
    tails: list[Callable[[float], float]] = [_normal_tails] * len(estimates)
    quantiles = [_Z] * len(estimates)
    if table.method == "linear":
        dfs = [*map(_number, table.columns.get("residual_df", [table.details.get("residual_df")] * len(estimates)))]
        if not all(df >= 1 for df in dfs):
            return table
        tails, quantiles = [functools.partial(_student_tails, df=df) for df in dfs], [*map(_student_quantile, dfs)]
    rows = list(zip(estimates, errors, quantiles, tails, strict=True))
    added = {
        "lower": [estimate - quantile * error for estimate, error, quantile, _ in rows],
        "upper": [estimate + quantile * error for estimate, error, quantile, _ in rows],
        "p": [tail(abs(estimate / error)) if error > 0 else math.nan for estimate, error, _, tail in rows],
    }
    if table.method != "linear":
        logs = {"ratio": estimates, "ratio_lower": added["lower"], "ratio_upper": added["upper"]}
        added |= {key: [_exp(value) for value in values] for key, values in logs.items()}
    return replace(table, columns=table.columns | {key: _cells(values) for key, values in added.items()})


def _with_survival_intervals(table: ResultTable) -> ResultTable:
    """Use the log-log transformation, like lifelines, SAS and Stata. It keeps the interval between 0 and 1."""
    pairs = [
        (_number(s), _number(e)) for s, e in zip(table.columns["survival"], table.columns["std_error"], strict=True)
    ]
    added = {
        key: _cells([s ** _exp(sign * _Z * e / s / -math.log(s)) if 0 < s < 1 else s for s, e in pairs])
        for key, sign in (("lower", 1), ("upper", -1))
    }
    details = dict(table.details)
    if "log_rank" in details:
        details["log_rank_p"] = _chi_squared_p(_number(details["log_rank"]), _number(details.get("log_rank_df")))
    return replace(table, columns=table.columns | added, details=details)


def _chi_squared_p(statistic: float, df: float) -> float | None:
    return _chi_squared_tail(statistic, int(df)) if statistic >= 0 and 1 <= df <= _MAX_CHI_SQUARED_DF else None


def _normal_tails(z: float) -> float:
    return math.erfc(z / math.sqrt(2))


def _chi_squared_tail(statistic: float, df: int) -> float:
    """Abramowitz and Stegun, 26.4.4 and 26.4.5."""
    if (half := statistic / 2) == 0:
        return 1.0
    powers = [df / 2 - k for k in range(1, df // 2 + 1)]
    series = math.fsum(math.exp(power * math.log(half) - half - math.lgamma(power + 1)) for power in powers)
    return min(1.0, series + df % 2 * math.erfc(math.sqrt(half)))


def _student_tails(t: float, df: float) -> float:
    """Return the probability of both tails of Student's distribution."""
    if df > 1e8 or not 1e-100 < t < 1e100:
        return _normal_tails(t)
    x, rest = df / (df + t * t), t * t / (df + t * t)
    return _incomplete_beta(x, rest, df / 2, 0.5) if t > 2 else 1 - _incomplete_beta(rest, x, 0.5, df / 2)


def _incomplete_beta(x: float, rest: float, a: float, b: float) -> float:
    """Return the regularized incomplete beta function, where ``rest`` is 1 - x (Abramowitz and Stegun, 26.5.8)."""
    fraction = 1.0
    for m in range(300, -1, -1):
        even = (m + 1) * (b - m - 1) * x / ((a + 2 * m + 1) * (a + 2 * m + 2))
        odd = -(a + m) * (a + b + m) * x / ((a + 2 * m) * (a + 2 * m + 1))
        fraction = 1 + odd / (1 + even / fraction)
    log_beta = math.lgamma(a) + math.lgamma(b) - math.lgamma(a + b)
    return math.exp(a * math.log(x) + b * math.log(rest) - log_beta) / (a * fraction)


@functools.lru_cache(maxsize=256)
def _student_quantile(df: float) -> float:
    """Return the 97.5 % quantile, by bisection."""
    low, high = 1.9, 13.0
    for _ in range(50):
        middle = (low + high) / 2
        low, high = (middle, high) if _student_tails(middle, df) > 0.05 else (low, middle)
    return high
