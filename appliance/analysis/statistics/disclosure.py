"""Descriptions, for an approver, of the rows that a study selects and of the totals that all members see."""

from appliance.analysis.statistics.options import (
    MIN_COMBINATION_ROWS,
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
    lines = ["Rows: the numbers of selected rows, of those that lack a group, and of the complete ones."]
    lines += [f"{each.name}: {_describe_method(each, options)}" for each in options.analyses]
    lines.append(
        f"Members see all these counts exactly, also counts of 1. Only the result hides those below {MIN_ROWS}."
    )
    return [escape_unprintable(line) for line in (*lines, *_describe_risks(options))]


def _describe_method(analysis: Method, options: Options) -> str:
    by = getattr(analysis, "by", None)
    groups = f" for each value of {by}" if by else ""
    if isinstance(analysis, Count):
        return f"the number of rows{groups}."
    if isinstance(analysis, Survival):
        return (
            f"the number of rows{groups}, in all and among the complete rows. Then their numbers of events "
            f"({analysis.event}) and of censored rows in each step of {analysis.step:g} in {analysis.time}, up to "
            f"{analysis.until:g}, and the number of later rows."
        )
    if isinstance(analysis, Glm | Cox):
        return _describe_regression(analysis)
    parts = [f"the number of rows{groups}."]
    if categories := [column for column in options.categories if column != by]:
        parts.append(f"Among them, the counts of each value and of missing values of {', '.join(categories)}.")
    if options.numbers:
        parts.append(
            f"For {', '.join(options.numbers)}{', in all and in each group' if by else ''}: the counts of values (also "
            "among incomplete rows), of zeros and of ones; the sum and the sum of squares; and the counts below 64 "
            "limits around each quartile, at each of 7 ever finer scales."
        )
    return " ".join(parts)


def _describe_regression(analysis: Glm | Cox) -> str:
    outcome = analysis.event if isinstance(analysis, Cox) else analysis.outcome
    text = (
        f"for {', '.join([outcome, *analysis.terms])}: the counts of each category value (of 0 and 1, for a number), "
    )
    text += "alone and in pairs"
    if isinstance(analysis, Cox | Logistic):
        text += ", and the events among incomplete rows"
    if isinstance(analysis, Glm):
        text += "; the sum of the outcome and the number of sites with rows" if analysis.by_site else "; each sum"
    if isinstance(analysis, Linear):
        return f"{text}. Then the sums of squares and of products of all pairs, and the residual sum of squares."
    text += ". Then, in each iteration, the log-likelihood, its gradient and the information matrix."
    return text + (f" Nothing is summed for a single value of {analysis.time}." if isinstance(analysis, Cox) else "")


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
        (names(Survival), "the published curve has a step for each event, so a reader can work out its small counts."),
        (
            names(Logistic, Poisson),
            f"if two category values occur together in only {MIN_COMBINATION_ROWS} to {MIN_ROWS - 1} rows, the "
            "information matrix has a weighted sum over these rows. With fewer, the regression is refused.",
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
            f"no group of fewer than {MIN_ROWS} rows is summed. But groups of different columns can differ in fewer "
            "rows, and so can their sums; this is checked only for pairs of values within one regression.",
        ),
    ]
    return [f"Risk in {', '.join(tables)}: {risk}" for tables, risk in risks if tables]
