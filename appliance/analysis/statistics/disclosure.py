"""Descriptions, for an approver, of the rows that a study selects and of the totals that all members see."""

from appliance.analysis.statistics.options import (
    MIN_ROWS,
    Count,
    Cox,
    Glm,
    Linear,
    Logistic,
    Method,
    Options,
    Poisson,
    Range,
    Summary,
    Survival,
    format_value,
)
from appliance.common.text_sanitizing import escape_unprintable


def describe_where(options: Options) -> str:
    """Describe the rows that ``where`` selects."""
    conditions = []
    for column, condition in options.where.items():
        if isinstance(condition, Range):
            bounds = (("from", condition.low), ("to", condition.high))
            conditions.append(" ".join([column, *(f"{key} {bound}" for key, bound in bounds if bound is not None)]))
        else:
            conditions.append(f"{column} is {' or '.join(map(format_value, condition))}")
    return escape_unprintable(", and ".join(conditions)) or "all rows"


def describe_totals(options: Options) -> list[str]:
    """List the totals over all sites that every member sees: first by table, then what they can disclose."""
    lines = [
        _describe_cohort(options),
        *(f"{each.name}: {_describe_method(each, options)}" for each in options.analyses),
    ]
    lines.append(f"Members see all counts exactly, also counts of 1. Only the result hides those below {MIN_ROWS}.")
    return [escape_unprintable(line) for line in (*lines, *_describe_risks(options))]


def _describe_cohort(options: Options) -> str:
    text = "Rows: the number of selected rows"
    if grouping := options.summary_groupings:
        text += f", and of those without a value in {' and in '.join(grouping)}"
    if not options.model_columns:
        return f"{text}."
    text += f". The number of complete rows, which have {', '.join(options.model_columns)}."
    text += " Regressions and curves use only these."
    counts = [f"of rows that have {column}{f' for each {by}' if by else ''}" for column, by in options.shared_sums]
    counts += [f"of each value of {outcome}" for outcome in options.shared_outcomes]
    return f"{text} Among the incomplete rows, the counts {', '.join(counts)}." if counts else text


def _describe_method(analysis: Method, options: Options) -> str:
    if isinstance(analysis, Glm | Cox):
        return _describe_regression(analysis)
    by = getattr(analysis, "by", None)
    parts = [f"the number of rows{f' for each value of {by}' if by else ''}."]
    if isinstance(analysis, Survival):
        parts.append(
            f"Among them, the numbers of events ({analysis.event}) and of censored rows in each step of "
            f"{analysis.step:.10g} in {analysis.time}, up to {analysis.until:.10g}."
        )
    if isinstance(analysis, Summary) and (categories := [column for column in options.categories if column != by]):
        parts.append(f"Among them, the count of each value of {', '.join(categories)}.")
    if isinstance(analysis, Summary) and options.numbers:
        parts.append(
            f"For {', '.join(options.numbers)}{', in all and in each group' if by else ''}: the counts of values, of "
            "zeros and of ones; the sum and the sum of squares; and the counts below 63 limits around each quartile, "
            "at each of 7 ever finer scales."
        )
    return " ".join(parts)


def _describe_regression(analysis: Glm | Cox) -> str:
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
    return " ".join(parts)


def _describe_risks(options: Options) -> list[str]:
    def names(*kinds: type[Method]) -> list[str]:
        return [each.name for each in options.analyses if isinstance(each, kinds)]

    summaries = names(Summary) if options.numbers else []
    risks = [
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
            "is then a sum over these rows. This is checked only for pairs of category values within one regression.",
        ),
    ]
    return [f"Risk in {', '.join(tables)}: {risk}" for tables, risk in risks if tables]
