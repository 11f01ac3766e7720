"""Descriptions, for an approver, of the rows that a study selects and of the totals that all members see."""

from appliance.analysis.statistics.conditions import describe_conditions
from appliance.analysis.statistics.methods import (
    Count,
    Cox,
    Glm,
    Linear,
    Logistic,
    Method,
    Poisson,
    Regression,
    Summary,
    Survival,
)
from appliance.analysis.statistics.options import MIN_ROWS, Options
from appliance.analysis.statistics.version_1 import describe_cohort
from appliance.common.text_sanitizing import escape_unprintable


def describe_where(options: Options) -> str:
    """Describe the rows that ``where`` selects."""
    return escape_unprintable(describe_conditions(options.where)) or "all rows"


def describe_totals(options: Options) -> list[str]:
    """List the totals over all sites that every member sees: first by table, then what they can disclose."""
    lines = [
        describe_cohort(options) if options.version == 1 else _describe_cohorts(options),
        *(f"{each.name}: {_describe_rows(each)}{_describe_method(each, options)}" for each in options.analyses),
        *(f"Derived: {name} is {each.describe()}." for name, each in options.derived.items()),
    ]
    lines.append(f"Members see all counts exactly, also counts of 1. Only the result hides those below {MIN_ROWS}.")
    return [escape_unprintable(line) for line in (*lines, *_describe_risks(options))]


def _describe_cohorts(options: Options) -> str:
    text = (
        "Rows: the number of rows in each table and group, and in each pair of them. For each column, the number of "
        "sites that have values, dates, and other values than 0, 1 or 2."
    )
    tables = [each for each in options.analyses if not isinstance(each, Count)]
    used = {x for each in tables for name in options.used_columns(each) for x in (name, *options.sources(name))}
    if numbers := [name for name in options.numbers if name in used]:
        text += (
            f" To compare the sites, for {', '.join(numbers)}: the sum and the sum of squares, also of the logarithms, "
            "and the number of sites that stand apart."
        )
    return text


def _describe_rows(analysis: Method) -> str:
    conditions = [describe_conditions(analysis.where), *(f"{column} has a value" for column in analysis.require)]
    return f"where {', and '.join(filter(None, conditions))}: " if any(conditions) else ""


def _describe_method(analysis: Method, options: Options) -> str:
    if isinstance(analysis, Glm | Cox):
        return _describe_regression(analysis, options)
    variables = options.variables(analysis) if isinstance(analysis, Summary) else []
    by = getattr(analysis, "by", None)
    parts = [f"the number of rows{f' for each value of {by}' if by else ''}."]
    if isinstance(analysis, Survival):
        parts.append(
            f"Among them, the numbers of events ({analysis.event}) and of censored rows in each step of "
            f"{analysis.step:.10g} in {analysis.time}, up to {analysis.until:.10g}."
        )
        parts += [f"Further steps end at {', '.join(f'{x:.10g}' for x in analysis.times)}."] * bool(analysis.times)
        parts += ["The number of rows at exactly the end of each step."] * (options.version > 1)
    if categories := [column for column in variables if column in options.categories]:
        parts.append(f"Among them, the count of each value of {', '.join(categories)}.")
    if numbers := [column for column in variables if column in options.numbers]:
        parts.append(
            f"For {', '.join(numbers)}{', in all and in each group' if by else ''}: the counts of values, of "
            "zeros and of ones; the sum and the sum of squares; and the counts below 63 limits around each quartile, "
            "at each of 7 ever finer scales."
        )
    return " ".join(parts)


def _describe_regression(analysis: Glm | Cox, options: Options) -> str:
    outcome = analysis.event if isinstance(analysis, Cox) else analysis.outcome
    parts = [
        f"for {', '.join([outcome, *analysis.terms])}: the count of each category value (for a number: of 0 and of "
        "1), alone and in pairs."
    ]
    if isinstance(analysis, Glm):
        by_site = f"The sum of {outcome}, and the number of sites that have rows."
        parts.append(by_site if analysis.by_site else "The sum of each column.")
    if isinstance(analysis, Linear):
        parts.append("The sums of squares and of products of all pairs, also with the residuals.")
    else:
        parts.append("For each trial estimate, the log-likelihood, its gradient and the information matrix.")
    if isinstance(analysis, Poisson):
        parts.append(f"For large counts, also the sums of a regression of log({outcome}), weighted by {outcome}.")
    if isinstance(analysis, Cox):
        parts.append(f"Nothing is summed for a single value of {analysis.time}.")
        test = f"Over the events, the sums of {analysis.time}, of its square, and of its product with the residuals."
        parts += [test] * analysis.ph_test
    for key in ("exposure", "weights"):
        parts += [
            f"The sum of the {key}, {column}." for column in options.numbers if column == getattr(analysis, key, None)
        ]
    parts += ["The sums of products of the rows' gradients."] * analysis.is_robust
    parts += [f"All of this for each value of {analysis.by} too."] * bool(analysis.by)
    parts += ["All of this for each site too."] * analysis.site_estimates
    return " ".join(parts)


def _describe_risks(options: Options) -> list[str]:
    def names(*kinds: type[Method]) -> list[str]:
        return [each.name for each in options.analyses if isinstance(each, kinds)]

    summaries = names(Summary) if options.numbers else []
    is_checked = "between the categories of all tables, but not between the values of numbers"
    if options.version == 1:
        is_checked = "only for pairs of category values within one regression"
    risks = [
        (
            [each.name for each in options.analyses if isinstance(each, Regression) and each.site_estimates],
            "results by site are released. Every member sees each site's own counts and sums, by name, and the result "
            "has each site's estimates. Secure aggregation hides nothing of them.",
        ),
        (
            summaries,
            "the counts form a histogram. It shows the values next to each quartile to ten digits, and can show the "
            "range in which the minimum or the maximum lies.",
        ),
        (summaries, "a published mean has ten digits, from which a reader may work out a hidden number of rows."),
        (
            names(Glm, Cox, Survival) if names(Count, Summary) else [],
            "a reader may work out a hidden count by comparing estimates or numbers at risk with other tables.",
        ),
        (names(Survival), "the published curve has a step for each event, so a reader can work out its small counts."),
        (
            names(Glm, Cox),
            "if a category value occurs together with another one, or with nonzero values of a number, in only a few "
            "rows, the information matrix has a sum over these rows. It can show the values of a single row.",
        ),
        (
            names(Logistic, Poisson, Cox),
            "a few rows can dominate the weighted sums: outliers, or rows at the boundary if a term separates the "
            "outcome.",
        ),
        (
            [each.name for each in options.analyses if isinstance(each, Cox) or getattr(each, "by_site", False)],
            "the totals of a term that varies at only one site come from that site alone.",
        ),
        (
            summaries + names(Glm, Cox),
            f"groups of different columns can differ in fewer than {MIN_ROWS} rows, and the difference of their sums "
            f"is then a sum over these rows. This is checked {is_checked}.",
        ),
    ]
    return [f"Risk in {', '.join(tables)}: {risk}" for tables, risk in risks if tables]
