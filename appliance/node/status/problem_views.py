"""Renders an entry of the table of problems with the facts of one occurrence."""

from collections.abc import Iterable

from appliance.common.ids import NodeName, StudyName
from appliance.common.problems import Problem
from appliance.node.status.formatting import as_sentence
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status


def report(
    problem: Problem,
    *,
    node: NodeName | None = None,
    study: StudyName | None = None,
    stops: bool = False,
    since_s: float | None = None,
    waits_for: Iterable[NodeName] = (),
    **facts: object,
) -> ProblemView:
    """Return a problem's view. The named arguments are the fields of ``ProblemView``."""
    templates = problem.kind, problem.message, problem.remedy, problem.command, problem.on
    kind, what, todo, command, on = (each.format(node=node, study=study, **facts) for each in templates)
    return ProblemView(kind, as_sentence(what), todo, command, node, study, stops, since_s, on, list(waits_for))


def for_host(problem: Problem, status: Status, node: NodeName) -> Problem:
    """Return the problem with the command that suits a node, depending on whether it runs as a systemd service.

    If the node has not reported that, assume that it runs in the same way as this node.
    """
    reported = [status.nodes[name].is_service for name in (node, status.node) if name in status.nodes]
    is_service = next((flag for flag in reported if flag is not None), False)
    return problem._replace(command=problem.service_command) if is_service and problem.service_command else problem
