"""A site's last failure in a study: a part of ``/v1/studies``."""

from msgspec import Struct

from appliance.common.data_problems import DataProblem, ExceptionType
from appliance.common.ids import Digest, NodeName
from appliance.protocol.model_metadata import RoundKind


class FailureView(Struct, frozen=True, kw_only=True):
    """A site's last failure, as that site has reported it. It stays after the site has recovered.

    Attributes:
        work: ``train``, ``judge`` (an evaluation), ``describe`` (the statistics round) or ``analyze``.
        round: the study's own number of the training round; None for other work.
        revision, digest, proposed_by: the number of the revision that has failed, its digest, and its proposer.
        problem: the kind of problem with the site's data; ``other`` for any other failure, and in a private study.
        exception: None unless a bundle's code has raised one, in a study without differential privacy.
        file, line: the innermost frame in the bundle; empty and 0 if there is none.
        has_traceback: whether this node has a traceback of that revision, which the site has released.
        can_release: whether the site may have a traceback that it can release.
        text: for display, such as "IndexError in train.py, line 11, in round 3 of revision 2".
    """

    work: RoundKind
    round: int | None
    revision: int
    digest: Digest
    proposed_by: NodeName
    problem: DataProblem
    exception: ExceptionType | None
    file: str
    line: int
    has_traceback: bool
    can_release: bool
    text: str
