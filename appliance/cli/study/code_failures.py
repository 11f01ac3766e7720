"""Decides when ``study wait`` gives up on a study whose code fails at every site."""

from collections import defaultdict

from appliance.cli.shared.options import with_config
from appliance.common.data_problems import SITE_EXCEPTIONS
from appliance.common.errors import CODE_FAILED, ENVIRONMENT_FAILED, TABLE_TOO_LARGE_KIND, DiskFullError, OperatorError
from appliance.common.ids import NodeName
from appliance.common.problems.faults import ERRORS
from appliance.federation.rounds.participant_state import FAILURE_RETRY_S
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StudyView

REPEATED_AFTER_S = 1.5 * FAILURE_RETRY_S
"""Only this site's failures can be counted. The others get this long, in which they begin their retry."""
_MAX_POLL_GAP_S = 2.0
_SITE_KINDS = (ENVIRONMENT_FAILED, TABLE_TOO_LARGE_KIND, DiskFullError.kind)


class CodeFailureTimer:
    """Times each site's waits after a failure of the code, since the study's latest model."""

    def __init__(self) -> None:
        self._version: int | None = None
        self._observed_at: float | None = None
        self._failed_s: dict[NodeName, float] = defaultdict(float)

    def require_working_code(self, status: Status, view: StudyView, now: float) -> None:
        """Observe a status. Raises OperatorError once the code has failed repeatedly at every site that trains."""
        version = None if view.model is None else view.model.version
        if version != self._version:
            self._version = version
            self._failed_s.clear()

        elapsed_s = 0.0 if self._observed_at is None else min(now - self._observed_at, _MAX_POLL_GAP_S)
        self._observed_at = now

        sites = view.training_sites(view.sites)
        sites.difference_update(view.absent_sites("refused"), view.absent_sites("approval"))
        failing = {site for site in sites if _has_code_failure(status, view, site)}
        for site in failing.intersection(view.absent_sites("task")):
            self._failed_s[site] += elapsed_s

        has_retried = status.failed_attempts.get(view.name, 0) > 1
        if not sites or failing != sites or not has_retried:
            return
        if all(self._failed_s[site] > REPEATED_AFTER_S for site in sites):
            raise OperatorError(_describe_failure(status, view))


def _has_code_failure(status: Status, view: StudyView, site: NodeName) -> bool:
    """Return whether a site's latest work has raised an exception that only other code can correct."""
    node = status.nodes.get(site)
    if node is None or node.data_problems.get(view.name) != "other":
        return False
    if node.readiness_problems.get(view.name, "other") != "other":
        return False

    # Other sites share only the exception's type, so this site's failure stands for theirs where it says more.
    own_kind = status.failure_kinds.get(view.name)
    if own_kind in _SITE_KINDS:
        return False

    shares_exceptions = any(view.name in other.code_failures for other in status.nodes.values())
    if not shares_exceptions:  # a crash, installed code, or a privacy budget
        return own_kind == CODE_FAILED

    exception, _, _ = node.code_failures.get(view.name, "").partition(" ")
    return bool(exception) and exception not in SITE_EXCEPTIONS


def _find_own_fault(status: Status) -> ProblemView | None:
    for problem in status.problems:
        if problem.kind == ERRORS["training"].kind:
            return problem
    return None


def _describe_failure(status: Status, view: StudyView) -> str:
    sentences = [f"the code of the study {view.name} has failed repeatedly at every site."]

    if fault := _find_own_fault(status):
        sentences.append(fault.what)
        command = f" ({fault.command})" if fault.command else ""
        sentences.append(f"The trainer's log may have more{command}.")

    sentences.append(with_config(f"The sites retry until you stop it: p2pfl-node study stop {view.name}"))
    return " ".join(sentences)
