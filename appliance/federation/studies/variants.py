"""The replicated rules for approvals that cover variants. ``consent.variant_rules`` has the rules for the settings."""

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, StudyName
from appliance.federation.studies.state import StudyState
from appliance.protocol.approval_terms import Original
from appliance.protocol.operator_requests import SetApproval, StartStudy
from appliance.protocol.study import InitialModel

_Studies = Mapping[StudyName, StudyState]


def find_coverage_error(original: StudyState, site: NodeName, proposer: NodeName, initial: InitialModel | None) -> str:
    """Return why a site's approval of ``original`` covers no further variant; otherwise an empty string.

    ``initial`` is the variant's initial model, or None if it is not created yet. A variant must also wait until the
    original has finished, because a later round of the original might lack a site.
    """
    name = original.study.name
    terms = original.terms_of(site)
    if proposer != original.started_by:
        return f"only {original.started_by}, which started {name}, can start its variants"
    if not terms.variants:
        return f"{site} has no approval of its variants, or has withdrawn it"
    if terms.variants_used >= terms.variants:
        return f"{site} has used {terms.variants_used} of its {terms.variants} approvals of variants"
    if initial is not None and not _has_same_start(original, initial):
        return f"its initial model differs from that of {name}"

    training_sites = original.study.training_sites(original.initial_sites)
    missing = training_sites - original.approvers(training_sites)
    if original.state != "finished":
        missing = missing.intersection(original.approvals)  # the undecided sites may still approve
    if missing:
        return f"a variant needs all training sites, and {name} lacks the approval of {format_names(missing)}"

    has_missed_round = any(site in model.absent for model in original.lineage.models if model.updates)
    if has_missed_round and site in training_sites:
        return f"{site} has missed a round of {name}, so a variant could reveal its update"
    return ""


def _has_same_start(original: StudyState, initial: InitialModel) -> bool:
    if initial.source != original.initial.source:
        return False
    if initial.base and not initial.sums:  # ``find_model_error`` compares the model that it gives
        return initial.base == original.initial.base
    # A new network depends on the features and the seed.
    return original.study.initial is None or initial.digest == original.initial.digest


def find_model_error(studies: _Studies, state: StudyState, initial: InitialModel) -> str:
    """Return why the initial model that follows a script's sums is not its original's; otherwise an empty string."""
    if not initial.base:
        return ""

    claims = [terms.variant_of for _, terms in sorted(state.progress.terms.items()) if terms.variant_of is not None]
    for claimed in claims:
        original = studies.get(claimed.study)
        if original is None or original.digest != claimed.digest or not _has_same_start(original, initial):
            return f"its initial model differs from that of {claimed.study}, so it needs ordinary approvals"
    return ""


def find_start_error(studies: _Studies, site: NodeName, start: StartStudy) -> str:
    """Return why a site can't start a study as a variant; empty if it can, or starts an ordinary study."""
    if start.variant_of is UNSET:
        return ""
    return _find_claim_error(studies, start.variant_of, site, proposer=site, initial=start.first)


def find_decision_error(studies: _Studies, site: NodeName, decision: SetApproval) -> str:
    """Return why a decision's ``variants`` or ``variant_of`` is invalid; empty if they are valid or unset."""
    if decision.allowed_arguments is not UNSET and not decision.variants:
        return "allowed arguments need a number of variants"
    if decision.variants is UNSET and decision.variant_of is UNSET:
        return ""

    state = studies.get(decision.study)
    if state is None or state.digest != decision.digest:
        return f"the study {decision.study} was deleted"
    if decision.variant_of is UNSET:
        return _find_count_error(state, site, decision)
    if decision.variants is not UNSET or state.state == "finished":
        return "only an operator can approve variants, or decide on a finished study"

    if not decision.approves:
        is_withdrawal = state.terms_of(site).variant_of == decision.variant_of
        return "" if is_withdrawal else f"{site} has not approved {decision.study} as this variant"

    # The approval raises the quorum, which must not happen during a round.
    if site not in state.undecided_sites([site]):
        return f"{decision.study} does not wait for a decision of {site}"
    return _find_claim_error(studies, decision.variant_of, site, proposer=state.started_by, initial=state.initial)


def _find_count_error(state: StudyState, site: NodeName, decision: SetApproval) -> str:
    if not decision.approves:
        return "a refusal covers no variants"
    if state.state == "finished" and not state.approvals.get(site):
        return f"{decision.study} has finished, and lacks the approval of {site}; approve the variants of another study"
    return ""


def _find_claim_error(
    studies: _Studies, claimed: Original, site: NodeName, *, proposer: NodeName, initial: InitialModel
) -> str:
    original = studies.get(claimed.study)
    if original is None or original.digest != claimed.digest:
        return f"the study {claimed.study} was deleted"
    if original.state != "finished":
        return f"the study {claimed.study} has not finished"
    return find_coverage_error(original, site, proposer, initial)


def record_terms(studies: _Studies, state: StudyState, site: NodeName, decision: SetApproval) -> None:
    """Record the terms of a valid decision. Call it before ``StudyState.record_decision``."""
    terms = state.terms_of(site)
    is_reversal = state.approvals.get(site) != decision.approves
    if decision.note is not UNSET or is_reversal:
        terms = replace(terms, note=decision.note or "")
    if decision.allows_repeat or is_reversal or not decision.approves:
        terms = replace(terms, allows_repeat=decision.allows_repeat is True)

    if decision.approves:
        terms = replace(terms, variant_of=None)
    else:
        terms = replace(terms, variants=0)
    if decision.variants is not UNSET:
        terms = replace(terms, variants=decision.variants)
    if decision.allowed_arguments is not UNSET:
        terms = replace(terms, allowed_arguments=decision.allowed_arguments)
    state.set_terms(site, terms)

    if decision.approves and decision.variant_of is not UNSET:
        record_variant(studies, state, site, decision.variant_of)


def record_variant(studies: _Studies, state: StudyState, site: NodeName, variant_of: Original) -> None:
    """Record that a site has approved a study as a variant, and count it."""
    state.set_terms(site, replace(state.terms_of(site), variant_of=variant_of))

    original = studies[variant_of.study]
    terms = original.terms_of(site)
    original.set_terms(site, replace(terms, variants_used=terms.variants_used + 1))
