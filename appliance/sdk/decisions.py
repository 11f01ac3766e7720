"""The part of a study's review that describes the sites' notes and the approvals of variants."""

from collections.abc import Iterator, Sequence

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.consent.argument_rules import format_allowed
from appliance.consent.variant_rules import compare_settings, find_original_error, has_arguments
from appliance.protocol.approval_terms import AllowedArguments, ApprovalTerms, Original
from appliance.sdk.comparisons import compare_studies
from appliance.sdk.views.studies import StudyDetails

_COMMON_SCOPE = "It shares its own models and metrics, and runs only with all training sites."
VARIANT_SCOPE = (
    "A variant has fewer features or other hyperparameters within fixed bounds, and the same cohort, sites and privacy "
    f"settings. {_COMMON_SCOPE} Without epsilon, the approval ends when this site's data changes."
)
SWEEP_SCOPE = (
    "A variant gives the script's arguments any combination of the allowed values, and has the same code, packages, "
    f"sites and privacy settings. {_COMMON_SCOPE} The approval ends when this site's data changes."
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
        yield from _describe_differences(details, original, sites[0], studies)
    if sites_by_original:
        yield "it runs only with all of its training sites"
    if details.variant_error:
        yield details.variant_error
    else:
        yield from _describe_uncovered(details, studies)

    counts = list(_describe_counts(details))
    yield from counts
    if has_arguments(details.study):
        options = "--variants N and --allow=ARGUMENT=VALUES"
        scope = SWEEP_SCOPE
    else:
        options = "--variants N"
        scope = VARIANT_SCOPE

    if details.view.awaits_approval and not find_original_error(details.study):
        yield f"With {options}, an approval also covers N variants that {details.by} starts. {scope}"
    elif counts:
        yield scope


def _describe_uncovered(details: StudyDetails, studies: Sequence[StudyDetails]) -> Iterator[str]:
    """Yield why a study waits for a site that has approved a sweep of its code. The sites' lists may differ."""
    for other in studies:
        if other.digest == details.digest or other.study.task.bundle != details.study.task.bundle:
            continue
        for site in details.view.undecided:
            terms = other.terms.get(site, ApprovalTerms())
            if not terms.variants or not terms.allowed_arguments:
                continue
            if errors := compare_settings(other.study, details.study, terms.allowed_arguments).errors:
                yield f"at {site}, the approval of {other.study.name} does not cover it: {'; '.join(errors)}"


def _describe_differences(
    details: StudyDetails, original: Original, site: NodeName, studies: Sequence[StudyDetails]
) -> Iterator[str]:
    for other in studies:
        if other.digest == original.digest:
            allowed = other.terms.get(site, ApprovalTerms()).allowed_arguments
            comparison = compare_settings(other.study, details.study, allowed)
            yield from comparison.changes
            yield from compare_studies([other, details]).values()
            yield from (f"it is not a variant: {error}" for error in comparison.errors)
            return
    yield f"{original.study} was deleted, so the differences are unknown"


def _describe_counts(details: StudyDetails) -> Iterator[str]:
    sites_by_counts: dict[tuple[int, int, str], list[NodeName]] = {}
    for site, terms in sorted(details.terms.items()):
        if terms.variants or terms.variants_used:
            key = terms.variants, terms.variants_used, _format_condition(terms.allowed_arguments)
            sites_by_counts.setdefault(key, []).append(site)

    for (approved, used, condition), sites in sites_by_counts.items():
        if approved:
            yield f"{format_names(sites)} approved {format_variants(approved)} of it{condition}; used so far: {used}"
        else:
            yield f"{format_names(sites)} withdrew the approval of variants, after {format_variants(used)}"


def format_variants(count: int, allowed: AllowedArguments | None = None) -> str:
    text = "one variant" if count == 1 else f"{count} variants"
    return text + _format_condition(allowed)


def _format_condition(allowed: AllowedArguments | None) -> str:
    return f" with {format_allowed(allowed)}" if allowed else ""
