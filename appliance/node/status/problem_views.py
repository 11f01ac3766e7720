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
    """Return a problem's view. The named arguments are fields of ``ProblemView``; ``facts`` fill in its templates."""
    values = {"node": node, "study": study, **facts}
    return ProblemView(
        kind=problem.kind.format(**values),
        what=as_sentence(problem.message.format(**values)),
        todo=problem.remedy.format(**values),
        command=problem.command.format(**values),
        node=node,
        study=study,
        stops=stops,
        since_s=since_s,
        on=problem.on.format(**values),
        waits_for=list(waits_for),
    )


def for_host(problem: Problem, status: Status, node: NodeName) -> Problem:
    """Return the problem with the command that suits a node, depending on whether it runs as a systemd service."""
    if problem.service_command and _runs_as_service(status, node):
        return problem._replace(command=problem.service_command)
    return problem


def _runs_as_service(status: Status, node: NodeName) -> bool:
    """Return whether a node is a systemd service. Without its report, assume that it runs like the local node."""
    for name in (node, status.node):
        view = status.nodes.get(name)
        if view is not None and view.is_service is not None:
            return view.is_service
    return False
