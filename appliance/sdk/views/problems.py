"""A problem, with its remedy, as the status and a study show it."""

from msgspec import Struct

from appliance.common.ids import NodeName, StudyName


class ProblemView(Struct, frozen=True):
    """A current problem and its remedy.

    Attributes:
        kind: a stable identifier for the type of problem, independent of the wording.
        what: a one-sentence description.
        todo: the remedy.
        command: the command for the remedy, if any.
        on: where to run the command, e.g. "node2" or "any other node".
        node: the affected node; None for a cluster-wide problem.
        study: the affected study, if any.
        stops: whether the problem blocks the cluster's progress.
        since_s: seconds since this node first saw the problem; None if not applicable.
        waits_for: the sites that a blocked study waits for; empty if there are none, or this node does not know.
        is_duplicate: whether another problem explains this one. It is listed for programs that look for its kind.
    """

    kind: str
    what: str
    todo: str
    command: str = ""
    node: NodeName | None = None
    study: StudyName | None = None
    stops: bool = False
    since_s: float | None = None
    on: str = ""
    waits_for: list[NodeName] = []
    is_duplicate: bool = False

    @property
    def key(self) -> tuple[str, NodeName | None, StudyName | None]:
        """A stable identity for the lifetime of the problem."""
        return self.kind, self.node, self.study
