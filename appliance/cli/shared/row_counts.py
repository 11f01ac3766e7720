"""Output that says which of a site's rows count in a study."""

import re
import textwrap
from collections.abc import Iterator

from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES
from appliance.cli.shared.disclosure import format_warning
from appliance.protocol.settings import Privacy
from appliance.tables.report_lines import WarningLine


def wrap_warning(line: str, indent: str = "") -> str:
    """Wrap a line of a table's report to the terminal if it is a warning. The result's first line is not indented."""
    if not isinstance(line, WarningLine) or line.file:
        return line
    # A setting to be copied stays in one piece.
    text = re.sub(r'\S+ = (\{.*?\}|".*?")', lambda setting: setting[0].replace(" ", "\0"), line)
    parts = textwrap.wrap(
        text, 79 - len(indent), subsequent_indent="  ", break_on_hyphens=False, break_long_words=False
    )
    return f"\n{indent}".join(parts).replace("\0", " ")


def _rounds_counts(privacy: Privacy) -> bool:
    # With differential privacy, noise hides the counts instead.
    return privacy.hides_row_counts and privacy.epsilon is None


def rounding_report(privacy: Privacy, training: int, validation: int) -> Iterator[str]:
    """Yield the lines that say how many rows the rounding of counts leaves out; none if the study does not round."""
    if not _rounds_counts(privacy):
        return
    evaluated = min(validation, MAX_EVALUATED_SAMPLES)
    yield f"the FedAvg weight leaves out {training - round_down_count(training)} of {training} training rows"
    yield f"the metrics leave out {evaluated - round_down_count(evaluated)} of {evaluated} validation rows"
    yield 'privacy.site_metrics = "shared" counts all rows'


def no_metrics_warning(privacy: Privacy, validation: int, minimum: int) -> str:
    """Return a warning if fewer than ``minimum`` validation rows count; otherwise an empty string."""
    counted = round_down_count(validation) if _rounds_counts(privacy) else validation
    if counted >= minimum:
        return ""
    rounding = "" if counted == validation else f", rounded down to {counted}"
    remedy = ', or set privacy.site_metrics = "shared"' if validation >= minimum else ""
    return format_warning(
        f"this site will share no metrics: it has {validation} validation rows{rounding}, and needs {minimum}. "
        f"Add validation rows{remedy}."
    )
