"""Approves the studies that this site's approvals of variants cover, and leaves them when that approval ends."""

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from appliance.common.errors import OperatorError
from appliance.common.ids import DataName, Digest, NodeName
from appliance.consent.approvals import VariantApproval
from appliance.consent.argument_rules import format_allowed
from appliance.consent.variant_rules import compare_settings, find_budget_error, has_arguments
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.variants import find_coverage_error
from appliance.node.handlers.operator_requests import RequestHandler
from appliance.protocol.approval_terms import AllowedArguments, Original
from appliance.protocol.operator_requests import SetApproval
from appliance.protocol.settings import Data
from appliance.protocol.study import InitialModel, Study

POLL_INTERVAL_S = 1.0
RETRY_INTERVAL_S = 5.0

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Coverage:
    """The original whose approval covers a study.

    Attributes:
        error: if there is no such original, why the most similar study is none.
        is_deferred: whether the study only waits for its original to finish.
    """

    original: Original | None = None
    error: str = ""
    is_deferred: bool = False


class VariantApprover(Handler):
    """Decides on variants for this site. Runs on the event loop.

    A variant needs both the approval in the log, which a restore can't bring back, and the approval's file, which only
    root can write.
    """

    def __init__(
        self,
        context: Context,
        requests: RequestHandler,
        *,
        read_approval: Callable[[Digest], VariantApproval | None],
        read_datasets: Callable[[], Mapping[DataName, Data]],
    ) -> None:
        super().__init__(context)
        self._requests = requests
        self._read_approval = read_approval
        self._read_datasets = read_datasets
        self._setting_errors: dict[tuple[Digest, Digest, str], list[str]] = {}
        self._is_submitting = False
        self._next_poll_at = 0.0

    def tick(self) -> None:
        """Submit the next decision that is due."""
        if self._is_submitting or self._clock() < self._next_poll_at:
            return
        self._next_poll_at = self._clock() + POLL_INTERVAL_S
        if self._core.leader is None or not self._core.is_member:
            return

        decision = next(self._due_decisions(), None)
        if decision is not None:
            self._is_submitting = True
            self._executor.spawn(self._submit(decision))

    async def _submit(self, decision: SetApproval) -> None:
        try:
            await self._requests.submit(decision)
        except OperatorError as error:
            log.info("the decision on the variant %s was not recorded: %s", decision.study, error)
            self._next_poll_at = self._clock() + RETRY_INTERVAL_S
        finally:
            self._is_submitting = False

    def _due_decisions(self) -> Iterator[SetApproval]:
        node = self._core.node
        for state in self._core.studies.unfinished():
            name = state.study.name
            original = state.terms_of(node).variant_of
            if original is not None and state.approvals.get(node):
                if self._has_withdrawn(original, state.study.as_approved):
                    note = f"the approval of the variants of {original.study} has ended"
                    yield SetApproval(study=name, digest=state.digest, approves=False, variant_of=original, note=note)
            elif original := self.coverage_of(state).original:
                yield SetApproval(study=name, digest=state.digest, approves=True, variant_of=original)

    def _has_withdrawn(self, original: Original, variant: Study) -> bool:
        """Return whether a variant's approval has ended here. The original's deletion or amendment does not."""
        try:
            approval = self._read_approval(original.digest)
        except OperatorError:
            return False  # the trainer stops, and reports the error
        if approval is None:
            return True
        if approval.allowed_arguments and self._find_setting_errors(
            approval.study, variant, approval.allowed_arguments
        ):
            return True  # the operator has removed its value from the list

        state = self._core.studies.by_name.get(original.study)
        if state is None or state.digest != original.digest or len(state.revisions) > 1:
            return False
        return not state.terms_of(self._core.node).variants

    def coverage_of(self, state: StudyState) -> Coverage:
        """Return the coverage of a study that has started. It is empty unless the study waits for this site."""
        if state.state == "finished" or self._core.node not in state.undecided_sites([self._core.node]):
            return Coverage()
        return self.find_coverage(state.study.as_approved, state.started_by, state.initial)

    def find_coverage(self, study: Study, proposer: NodeName, initial: InitialModel | None) -> Coverage:
        """Find an approval that covers a study. ``initial`` is None if the initial model is not created yet."""
        is_training = study.kind.has_model and not study.is_evaluation_only
        if not is_training or self._core.is_refused(study.digest):
            return Coverage()

        studies = self._core.studies
        candidates = []
        for state in studies.select(studies.index.with_variants).values():
            terms = state.terms_of(self._core.node)
            if state.study.task.data == study.task.data and (terms.variants or terms.variants_used):
                candidates.append(state)
        candidates.sort(key=lambda state: self._distance(state, study))

        closest = Coverage()
        for state in candidates:
            name = state.study.name
            error = self._find_error(state, study, proposer, initial)
            if not error and state.state == "finished":
                return Coverage(original=Original(study=name, digest=state.digest))

            if not error:
                closest = Coverage(error=f"the approval of {name} covers it once {name} has finished", is_deferred=True)
            elif not closest.error:
                closest = Coverage(error=f"the approval of {name} does not cover it: {error}")
        return closest

    def _distance(self, original: StudyState, study: Study) -> tuple[bool, int]:
        """Return a sort key that is smaller for a more similar original."""
        has_other_kind = original.study.kind != study.kind
        return has_other_kind, len(self._compare(original, study))

    def _compare(self, original: StudyState, study: Study) -> list[str]:
        allowed = original.terms_of(self._core.node).allowed_arguments
        return self._find_setting_errors(original.study, study, allowed)

    def _find_setting_errors(self, original: Study, study: Study, allowed: AllowedArguments) -> list[str]:
        key = original.digest, study.digest, format_allowed(allowed)
        if key not in self._setting_errors:
            self._setting_errors[key] = compare_settings(original, study, allowed).errors
        return self._setting_errors[key]

    def _find_error(self, original: StudyState, study: Study, proposer: NodeName, initial: InitialModel | None) -> str:
        if errors := self._compare(original, study):
            return "; ".join(errors)
        if error := find_coverage_error(original, self._core.node, proposer, initial):
            return error
        if error := find_budget_error(study, self._read_datasets(), lists_directories=False):
            return error
        if self._has_reported_newer_data(original):
            return f"the data has changed since {original.study.name} began"
        return self._find_file_error(original)

    def _has_reported_newer_data(self, original: StudyState) -> bool:
        """Return whether the log shows that the trainer would reject a variant. Only the trainer sees every change."""
        if original.study.privacy.epsilon is not None:
            return False

        node = self._core.node
        reports = [
            state.progress.data.state_of(node)
            for state in self._core.studies.by_name.values()
            if state.study.task.data == original.study.task.data and state.started_at >= original.started_at
        ]
        if has_arguments(original.study):  # a script's reports have no revision
            return any(report.changes for report in reports)

        reported = original.progress.data.state_of(node)
        first_revision = reported.revision - reported.changes
        return any(report.revision > first_revision for report in reports)

    def _find_file_error(self, original: StudyState) -> str:
        try:
            approval = self._read_approval(original.digest)
        except OperatorError as error:
            return str(error)

        remedy = f"as root: p2pfl-node study approve {original.study.name} --variants N"
        terms = original.terms_of(self._core.node)
        if terms.allowed_arguments:
            remedy += " --allow=ARGUMENT=VALUES"
        if approval is None:
            return f"this site lacks the approval's file; {remedy}"

        approved_start = approval.proposer, approval.started_at, approval.initial_model
        if approved_start != (original.started_by, original.started_at, original.reviewed_model):
            return f"the approval's file belongs to a deleted study; {remedy}"
        if approval.allowed_arguments != terms.allowed_arguments:
            return f"the approval's file allows other arguments; {remedy}"
        if terms.variants_used >= approval.count:
            return f"the approval's file allows no further variant; {remedy}"
        return ""
