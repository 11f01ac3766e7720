"""The part of a study's review that describes the sites' notes and the approvals of variants."""

from collections.abc import Iterator, Sequence

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.consent.variant_rules import compare_settings, find_original_error
from appliance.protocol.approval_terms import Original
from appliance.sdk.comparisons import compare_studies
from appliance.sdk.views.studies import StudyDetails

VARIANT_SCOPE = (
    "A variant has fewer features or other hyperparameters within fixed bounds, and the same cohort, sites and privacy "
    "settings. It shares its own models and metrics, and runs only with all training sites. Without epsilon, the "
    "approval ends when this site's data changes."
)


def describe_notes(details: StudyDetails) -> Iterator[str]:
    """Yield each site's note, with its decision."""
    for site, terms in sorted(details.terms.items()):
        if terms.note:
            verb = "refused" if site in details.refused_by else "approved"
            yield f'{site} {verb} it; its latest note is "{escape_unprintable(terms.note)}"'


def describe_variants(details: StudyDetails, studies: Sequence[StudyDetails]) -> Iterator[str]:
    """Yield whether a study is a variant, and which sites have approved its own variants."""
    sites_by_original: dict[Original, list[NodeName]] = {}
    for site, terms in details.terms.items():
        if terms.variant_of is not None:
            sites_by_original.setdefault(terms.variant_of, []).append(site)

    for original, sites in sites_by_original.items():
        yield f"{format_names(sites)} approved it automatically, as a variant of {original.study}"
        yield from _describe_differences(details, original, studies)
    if sites_by_original:
        yield "it runs only with all of its training sites"
    if details.variant_error:
        yield details.variant_error

    counts = list(_describe_counts(details))
    yield from counts
    if details.view.awaits_approval and not find_original_error(details.study):
        yield f"With --variants N, an approval also covers N variants that {details.by} starts. {VARIANT_SCOPE}"
    elif counts:
        yield VARIANT_SCOPE


def _describe_differences(details: StudyDetails, original: Original, studies: Sequence[StudyDetails]) -> Iterator[str]:
    for other in studies:
        if other.digest == original.digest:
            comparison = compare_settings(other.study, details.study)
            yield from comparison.changes
            yield from compare_studies([other, details]).values()
            yield from (f"it is not a variant: {error}" for error in comparison.errors)
            return
    yield f"{original.study} was deleted, so the differences are unknown"


def _describe_counts(details: StudyDetails) -> Iterator[str]:
    sites_by_counts: dict[tuple[int, int], list[NodeName]] = {}
    for site, terms in sorted(details.terms.items()):
        if terms.variants or terms.variants_used:
            sites_by_counts.setdefault((terms.variants, terms.variants_used), []).append(site)

    for (approved, used), sites in sites_by_counts.items():
        if approved:
            yield f"{format_names(sites)} approved {format_variants(approved)} of it; used so far: {used}"
        else:
            yield f"{format_names(sites)} withdrew the approval of variants, after {format_variants(used)}"


def format_variants(count: int) -> str:
    return "one variant" if count == 1 else f"{count} variants"
