"""Why a site is asked about a sum that differs from an earlier one by only that site, and what that reveals."""

from collections.abc import Iterator

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.sdk.views.studies import ExposureView, StudyDetails

_REVEALED = {
    "update": "model update (exactly, if training is deterministic)",
    "column sums": "count, sum and sum of squares of each column",
    "histograms": "histograms of each column",
    "feature sums": "mean image features of each class",
    "totals": "exact counts and sums, however few rows they have",
}


def describe_revealed(exposure: ExposureView) -> str:
    """Return what every member can compute if the exposed site agrees, for that site."""
    revealed = format_names([_REVEALED.get(content, content) for content in exposure.contents])
    return f"every member can compute this site's {revealed}, by subtracting a sum of {exposure.study}"


def exposure_risks(details: StudyDetails, site: NodeName) -> Iterator[str]:
    """Yield why a study needs this site's agreement, or that it has it."""
    name = details.view.name
    terms = details.terms.get(site)
    if terms is not None and terms.allows_repeat:
        yield "This site has agreed that the study's sums differ from earlier ones by only this site."

    if exposure := details.exposure:
        yield f"This site is asked, because {exposure.reason}."
        yield f"If this site approves, {describe_revealed(exposure)}. Identical repeats then need no new agreement."
        yield "Otherwise the study does not take that sum. No automatic approval gives this agreement."
        return

    for exposure in details.view.exposures:
        if exposure.site == site:
            yield f"The study waits for this site, because {exposure.reason}."
            yield (
                "An approval lets this site take part, which prevents that. After p2pfl-node study refuse "
                f"{name} --allow-repeat, the study continues without it, and {describe_revealed(exposure)}."
            )
