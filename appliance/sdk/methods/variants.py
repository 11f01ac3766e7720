"""Describes the variants among which a model may have been chosen."""

from collections.abc import Collection, Iterator

from appliance.common.errors import OperatorError
from appliance.sdk.compare.builder import ReadSummary, build_comparison, default_metric
from appliance.sdk.compare.differences import describe_differences
from appliance.sdk.compare.rows import ranked_studies
from appliance.sdk.compare.variants import find_variants
from appliance.sdk.views.comparison import ComparedGroup, ComparedStudy
from appliance.sdk.views.methods import Fact
from appliance.sdk.views.studies import StudyDetails

MAX_DESCRIBED_VARIANTS = 30
"""Each variant needs its summary, which the node builds between its heartbeats."""


def variant_facts(
    details: StudyDetails, studies: Collection[StudyDetails], read_summary: ReadSummary
) -> Iterator[Fact]:
    """Yield a training's variants, with the arguments and settings that differ, and with their results."""
    name = details.study.name
    variants = find_variants(details, studies)
    yield f"Variants of {name}", _describe_count(details, variants, studies)
    if not variants:
        return

    listed = variants[-MAX_DESCRIBED_VARIANTS:]
    if details.study.privacy.epsilon is not None:  # the report's guarantee would not cover their exact figures
        for exact in (each for each in listed if each.study.privacy.epsilon is None):
            yield f"Variant {exact.view.name}", "it has no differential privacy, so its result is omitted"
        listed = [each for each in listed if each.study.privacy.epsilon is not None]

    if not listed:
        return

    try:
        comparison = build_comparison([details, *listed], read_summary)
    except OperatorError:
        yield "Results of the variants", "unknown, because this node could not read them"
        return

    [group] = comparison.groups
    metric = default_metric(group)
    own_set = group.studies[0].validation_set
    for study, _ in ranked_studies(group, metric):
        settings = describe_differences(comparison.differences, study.name) or "the same settings"
        yield f"Variant {study.name}", f"with {settings}; {_describe_result(group, study, metric, own_set)}"

    rankings = [] if metric is None else group.metrics[metric].rankings
    for ranking in rankings:
        is_complete = len(listed) == len(variants)
        if ranking.validation_set == own_set and ranking.verdict and is_complete:
            yield f"Comparison with {name}", " ".join([ranking.verdict, *ranking.caveats])


def count_variants(details: StudyDetails, studies: Collection[StudyDetails]) -> Iterator[Fact]:
    """Yield how many variants a training has, if it has any."""
    if variants := find_variants(details, studies):
        yield f"Variants of {details.study.name}", f"it is one of {len(variants) + 1:,}; its own report has them"


def _describe_count(details: StudyDetails, variants: list[StudyDetails], studies: Collection[StudyDetails]) -> str:
    deleted = _describe_deleted([details, *variants], studies)
    if not variants:
        return f"no other study has the same task or script, dataset, target and initial model; {deleted}"

    text = (
        f"it is one of {len(variants) + 1:,} studies with the same task or script, dataset, target and initial model; "
        f"{deleted}. A choice among them by these validation rows makes the metrics optimistic"
    )
    if len(variants) > MAX_DESCRIBED_VARIANTS:
        text += f". Only the latest {MAX_DESCRIBED_VARIANTS} others are listed"
    return text


def _describe_deleted(family: list[StudyDetails], studies: Collection[StudyDetails]) -> str:
    """Say how many deleted variants the approvals still show."""
    claimed = [{terms.variant_of.digest for terms in each.terms.values() if terms.variant_of} for each in studies]
    existing = {each.study.first_digest for each in studies}

    deleted = 0
    originals = set()
    for member in family:
        used = max((terms.variants_used for terms in member.terms.values()), default=0)
        remaining = sum(member.study.first_digest in digests for digests in claimed) if used else 0
        deleted += max(used - remaining, 0)
        originals |= {terms.variant_of.digest for terms in member.terms.values() if terms.variant_of}

    deleted += len(originals - existing)
    if deleted:
        return f"at least {deleted:,} more had been deleted, with unknown settings and results"
    return "deleted studies are unknown"


def _describe_result(group: ComparedGroup, study: ComparedStudy, metric: str | None, own_set: str) -> str:
    if study.version is None:
        return "no evaluated model"
    if study.validation_set != own_set:
        # Figures with and without a site could also reveal that site's part.
        return "it was evaluated on other rows, so its result is not comparable"
    if metric is None or metric not in study.estimates:
        return "no comparable metric"

    estimate = study.estimates[metric]
    text = f"{group.metrics[metric].label} {estimate.text}"
    if estimate.interval_text:
        text += f" (95 % interval {estimate.interval_text})"
    if study.scope:
        text += f", {study.scope}"
    if study.state != "finished":
        text += ", not finished"
    return text
