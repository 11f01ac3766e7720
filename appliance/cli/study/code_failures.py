"""Decides when ``study wait`` gives up on a study whose code fails at every site."""

import re
from collections import defaultdict

from appliance.cli.shared.options import with_config
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.problems.faults import ERRORS
from appliance.federation.rounds.participant_state import FAILURE_RETRY_S
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StudyView

REPEATED_AFTER_S = 1.5 * FAILURE_RETRY_S
"""Only this site's failures can be counted. The others get this long, in which they begin their retry."""
_MAX_POLL_GAP_S = 2.0
_SITE_EXCEPTIONS = frozenset(
    {
        "ConnectionError",
        "FileNotFoundError",
        "ImportError",
        "MemoryError",
        "ModuleNotFoundError",
        "OSError",
        "PermissionError",
    }
)
"""What code raises if its site lacks data, a package or memory. The site can correct that while the study waits."""
_SITE_TEXTS = (
    "busy or unavailable",
    "dataset not found",
    "no cuda gpus",
    "no nvidia driver",
    "not compiled with cuda",
    "num_samples=0",
    "out of memory",
    "p2pfl-node reload",
)
"""Libraries raise a general exception for a missing device or dataset. Only this site's message is known."""
_CRASH_TEXTS = ("the program exited with status", "the program was killed by a signal")
"""How ``describe_exit`` reports an end without an exception, unless memory may be the cause."""
_EXCEPTION_IN_FAULT = re.compile(r"\b(\w+Error): ")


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

    fault = _find_own_fault(status)
    own_message = "" if fault is None else fault.what
    if any(text in own_message.lower() for text in _SITE_TEXTS):
        return False

    exception, _, _ = node.code_failures.get(view.name, "").partition(" ")
    shares_exceptions = any(view.name in other.code_failures for other in status.nodes.values())
    if not shares_exceptions:  # a crash, installed code, or a privacy budget: this site's failure stands for all
        if any(text in own_message for text in _CRASH_TEXTS):
            return True
        if match := _EXCEPTION_IN_FAULT.search(own_message):
            exception = match[1]
    return bool(exception) and exception not in _SITE_EXCEPTIONS


def _find_own_fault(status: Status) -> ProblemView | None:
    for problem in status.problems:
        if problem.kind == ERRORS["training"].kind:
            return problem
    return None


def _describe_failure(status: Status, view: StudyView) -> str:
    sentences = [f"the code of the study {view.name} has failed repeatedly at every site."]

    if fault := _find_own_fault(status):
        sentences.append(fault.what)
        if "the traceback is in" not in fault.what:  # only a program has its own log
            command = f" ({fault.command})" if fault.command else ""
            sentences.append(f"See the trainer's log{command}.")

    sentences.append(with_config(f"The sites retry until you stop it: p2pfl-node study stop {view.name}"))
    return " ".join(sentences)
