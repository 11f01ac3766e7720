"""Output that says which of a site's rows count in a study."""

import re
import textwrap
from collections.abc import Iterator

from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES
from appliance.common.wrapping import format_warning
from appliance.protocol.metric_noise import min_validation_rows
from appliance.protocol.settings import Privacy
from appliance.protocol.study import Study
from appliance.tables.report_lines import WarningLine

_SETTING = re.compile(r'\S+ = (\{.*?\}|".*?")')
"""A TOML key with an inline table or a string as its value."""
_UNBREAKABLE_SPACE = "\0"


def wrap_warning(line: str, indent: str = "") -> str:
    """Wrap a line of a table's report to the terminal if it is a warning. The result's first line is not indented."""
    if not isinstance(line, WarningLine) or line.file:
        return line

    # A setting to be copied stays in one piece.
    text = _SETTING.sub(lambda setting: setting.group().replace(" ", _UNBREAKABLE_SPACE), line)
    parts = textwrap.wrap(
        text, width=79 - len(indent), subsequent_indent="  ", break_on_hyphens=False, break_long_words=False
    )
    wrapped = f"\n{indent}".join(parts)
    return wrapped.replace(_UNBREAKABLE_SPACE, " ")


def _rounds_counts(privacy: Privacy) -> bool:
    """Return whether the study rounds row counts down. With differential privacy, noise hides the counts instead."""
    return privacy.hides_row_counts and privacy.epsilon is None


def rounding_report(privacy: Privacy, training: int, validation: int) -> Iterator[str]:
    """Yield the lines that say how many rows the rounding of counts leaves out; none if the study does not round."""
    if not _rounds_counts(privacy):
        return

    omitted_training = training - round_down_count(training)
    yield f"the FedAvg weight leaves out {omitted_training} of {training} training rows"

    evaluated = min(validation, MAX_EVALUATED_SAMPLES)
    omitted_validation = evaluated - round_down_count(evaluated)
    yield f"the metrics leave out {omitted_validation} of {evaluated} validation rows"
    yield 'privacy.site_metrics = "shared" counts all rows'


def noisy_metrics_warning(study: Study, validation: int) -> str:
    """Return a warning if differential privacy leaves this many validation rows no metrics; otherwise ""."""
    needed = min_validation_rows(study)
    if validation >= needed:
        return ""
    return format_warning(
        f"this site will probably share no metrics: it has {validation} validation rows, and the noise of "
        f"privacy.epsilon needs about {needed}. Add validation rows, or raise privacy.epsilon."
    )


def no_metrics_warning(study: Study, validation: int) -> str:
    """Return a warning if too few validation rows count; otherwise an empty string."""
    privacy = study.privacy
    minimum = privacy.validation_minimum
    counted = round_down_count(validation) if _rounds_counts(privacy) else validation
    if counted >= minimum:
        return ""

    rounding = "" if counted == validation else f", rounded down to {counted}"
    remedy = ', or set privacy.site_metrics = "shared"' if validation >= minimum else ""
    return format_warning(
        f"this site will share no metrics: it has {validation} validation rows{rounding}, and needs {minimum}"
        f"{study.validation_minimum_hint}. Add validation rows{remedy}."
    )
