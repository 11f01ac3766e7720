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
    columns_by_key,
    is_validated,
    outcome_column,
)
from appliance.analysis.statistics.options import Options
from appliance.analysis.statistics.version_1 import describe_cohort
from appliance.analysis.versions import DIAGNOSTICS_VERSION, EARLIER_STUDIES_VERSION, WITHHOLDING_VERSION
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.expectations import RANGE_RISK


def describe_where(options: Options) -> str:
    """Describe the rows that ``where`` and ``per_person`` select."""
    parts = [describe_conditions(options.where)]
    if options.per_person:
        parts.append(options.per_person.describe())
    return escape_unprintable("; ".join(filter(None, parts))) or "all rows"


def describe_totals(options: Options) -> list[str]:
    """List the totals over all sites that every member sees, by table."""
    if options.version == 1:
        lines = [describe_cohort(options)]
    else:
        lines = [_describe_cohorts(options)]

    for analysis in options.analyses:
        lines.append(f"{analysis.name}: {_describe_rows(analysis)}{_describe_method(analysis, options)}")
    for name, derived in options.derived.items():
        lines.append(f"Derived: {name} is {derived.describe()}.")
    return [escape_unprintable(line) for line in lines]


def describe_risks(options: Options) -> list[str]:
    """List what the totals and the published result can disclose."""
    lines = _describe_table_risks(options)
    if any(expectation.has_range for expectation in options.expect.values()):
        lines.append(RANGE_RISK)
    return [escape_unprintable(line) for line in lines]


def sums_diagnostics(options: Options) -> bool:
    """Return whether a study has totals that version 2 did not sum."""
    if options.version < DIAGNOSTICS_VERSION:
        return False
    return any(_describe_diagnostics(analysis) for analysis in options.analyses)


def _describe_cohorts(options: Options) -> str:
    text = (
        "Rows: how many are in each table and group, and how many any two of these have in common. For each column, "
        "how many sites have any values in it, how many have dates, and how many have values other than 0, 1 or 2."
    )
    if options.version >= EARLIER_STUDIES_VERSION:
        text += " In how many persons they differ from the tables and groups of earlier studies, if these are few."
    if options.where_only:
        text += (
            f" For {', '.join(options.where_only)}: how many sites have fewer than {MIN_ROWS} rows of a selected value."
        )

    used = set()
    for analysis in options.analyses:
        if isinstance(analysis, Count):
            continue
        for name in options.used_columns(analysis):
            used.add(name)
            used.update(options.sources(name))

    if numbers := [name for name in options.numbers if name in used]:
        text += (
            f" To find sites with other units or codes, for {', '.join(numbers)}: the sum and the sum of squares of "
            "the values and of their logarithms, and how many sites differ strongly from the rest."
        )
    return text


def _describe_rows(analysis: Method) -> str:
    """Return the prefix "where ...: " with an analysis's own conditions; "" if it has no condition."""
    conditions = []
    if analysis.where:
        conditions.append(describe_conditions(analysis.where))
    conditions += [f"{column} has a value" for column in analysis.require]

    if not conditions:
        return ""
    return f"where {', and '.join(conditions)}: "


def _describe_method(analysis: Method, options: Options) -> str:
    if isinstance(analysis, Glm | Cox):
        return _describe_regression(analysis, options.version)

    by = columns_by_key(analysis).get("by")
    grouping = f" for each value of {by}" if by else ""
    parts = [f"the number of rows{grouping}."]

    if isinstance(analysis, Survival):
        parts.append(
            f"Among them, how many have the event ({analysis.event}), and how many end without it (are censored), in "
            f"each step of {analysis.step:.10g} in {analysis.time}, up to {analysis.until:.10g}."
        )
        if analysis.times:
            times = ", ".join(f"{time:.10g}" for time in analysis.times)
            parts.append(f"Further steps end at {times}.")
        if options.version > 1:
            parts.append("The number of rows at exactly the end of each step.")

    variables = options.variables(analysis) if isinstance(analysis, Summary) else []
    if categories := [column for column in variables if column in options.categories]:
        parts.append(f"Among them, the count of each value of {', '.join(categories)}.")
    if numbers := [column for column in variables if column in options.numbers]:
        scope = ", in all and in each group" if by else ""
        parts.append(
            f"For {', '.join(numbers)}{scope}: how many values, zeros and ones there are; their sum and sum of "
            "squares, which give the average and the spread; and a very detailed histogram around the median and the "
            "other quartiles (63 counts each, at 7 levels of detail)."
        )
    return " ".join(parts)


def _describe_regression(analysis: Glm | Cox, version: int) -> str:
    outcome = outcome_column(analysis)
    columns = ", ".join([outcome, *analysis.terms])
    parts = [
        f"a regression with {columns}. How many rows have each category value, and each pair of values; in a numeric "
        "column, only 0 and 1 are counted."
    ]
    parts += _describe_fit(analysis, outcome)

    if isinstance(analysis, Poisson) and analysis.exposure:
        parts.append(f"The sum of the exposure, {analysis.exposure}.")
    if analysis.weights:
        parts.append(f"The sum of the weights, {analysis.weights}.")
    if analysis.is_robust:
        parts.append("For robust standard errors, sums of the rows' influence on the fit (products of gradients).")

    if analysis.by:
        parts.append(f"All of this for each value of {analysis.by} too.")
    if analysis.site_estimates:
        parts.append("All of this for each site too.")
    if version >= WITHHOLDING_VERSION and (analysis.by or analysis.site_estimates):
        parts.append("If a group is withheld to protect a few rows, only its counts are summed.")

    if version >= DIAGNOSTICS_VERSION:
        parts += _describe_diagnostics(analysis)
    if is_validated(analysis):
        parts.append(
            "To validate the overall fit, each site compares pairs of its own rows. The totals: how many rows and "
            "sites have such pairs; how many pairs there are; how many the model ranks correctly, with and without "
            "the site in the fit, and with two variations of that fit; "
            "for the intervals, the squares and products of each row's counts of pairs; and how "
            "many sites can't be left out, by reason and term. No row's risk and no site's estimates are sent."
        )
    return " ".join(parts)


def _describe_diagnostics(analysis: Method) -> list[str]:
    """Return sentences about the totals that check a model's assumptions. Subgroups and sites have none."""
    if isinstance(analysis, Poisson):
        return ["Two sums of the overall fit's errors: the deviance, and the squared Pearson residuals."]
    if isinstance(analysis, Cox) and analysis.ph_test:
        return [f"For that test, also the overall information matrix weighted by {analysis.time}, and by its square."]
    return []


def _describe_fit(analysis: Glm | Cox, outcome: str) -> list[str]:
    """Return sentences about the totals that this kind of regression needs for its fit."""
    parts = []
    if isinstance(analysis, Glm):
        if analysis.by_site:
            parts.append(f"The sum of {outcome}, and the number of sites that have rows.")
        else:
            parts.append("The sum of each column.")

    if isinstance(analysis, Linear):
        parts.append("The sums of each column multiplied by itself, by each other column, and by the fit's errors.")
    else:
        parts.append(
            "At each step of the fit, sums that say how well it matches the rows and how to improve it (the "
            "log-likelihood, its gradient and the information matrix)."
        )

    if isinstance(analysis, Poisson):
        parts.append(f"For large counts, also the sums of a regression of log({outcome}), weighted by {outcome}.")
    if isinstance(analysis, Cox):
        parts.append(f"Nothing is summed for a single value of {analysis.time}.")
        if analysis.ph_test:
            parts.append(
                f"To test whether the effects stay constant, sums over the events: of {analysis.time}, of its square, "
                "and of its product with the fit's errors (the residuals)."
            )
    return parts


def _describe_table_risks(options: Options) -> list[str]:
    def names(*kinds: type[Method]) -> list[str]:
        return [analysis.name for analysis in options.analyses if isinstance(analysis, kinds)]

    summaries = names(Summary) if options.numbers else []
    comparable_with_counts = []
    if names(Count, Summary):
        comparable_with_counts = names(Glm, Cox, Survival)

    validated = [analysis.name for analysis in options.analyses if is_validated(analysis)]
    with_site_estimates = []
    stratified_by_site = []
    for analysis in options.analyses:
        if isinstance(analysis, Regression) and analysis.site_estimates:
            with_site_estimates.append(analysis.name)
        has_site_intercepts = isinstance(analysis, Glm) and analysis.by_site
        if has_site_intercepts or isinstance(analysis, Cox):
            stratified_by_site.append(analysis.name)

    if options.version == 1:
        check_scope = "only between the category values of one regression"
    else:
        check_scope = "between the categories of all tables, but not between the values of numeric columns"

    risks = [
        (
            with_site_estimates,
            "results by site are released. Every member sees each site's own counts and sums, by name, and the result "
            "has each site's estimates. Secure aggregation hides nothing of them.",
        ),
        (
            summaries,
            "the histogram is so detailed that members see single rows' values next to each quartile, to ten digits. "
            "It can also show roughly where the smallest and the largest value lie.",
        ),
        (
            comparable_with_counts,
            "a reader may narrow down a hidden count by comparing estimates, or the numbers of patients still observed "
            "(at risk), with other tables.",
        ),
        (
            names(Glm, Cox),
            "if only a few rows have a certain combination, one of the sums covers only these rows, and can show the "
            "values of a single row. A combination is two category values, or one with a number that is not zero.",
        ),
        (
            names(Logistic, Poisson, Cox),
            "a few rows can make up almost all of a sum, and so be visible in it: rows with extreme values, or the "
            "borderline rows if one predictor tells the outcome perfectly.",
        ),
        (
            validated,
            "with few sites, a member may work out each site's numbers of rows and events from the counts of pairs, "
            "without the sites' names. The validated figure mostly describes the largest sites. The result says if "
            "an unnamed site has most rows, or all events of a category value, and names that term.",
        ),
        (
            stratified_by_site,
            "if a predictor varies at only one site, its totals come from that site alone.",
        ),
        (
            summaries + names(Glm, Cox),
            f"if two groups differ in fewer than {MIN_ROWS} rows, subtracting their sums gives a sum over just these "
            f"rows. The analysis checks for this {check_scope}.",
        ),
    ]
    return [f"{', '.join(tables)}: {risk}" for tables, risk in risks if tables]
