"""A study's revisions, and the amendment on which its sites are deciding: parts of ``/v1/studies``."""

from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Version
from appliance.protocol.model_metadata import WallTime
from appliance.protocol.study import Study


class AmendmentView(Struct, frozen=True, kw_only=True):
    """An amendment that has not taken effect.

    Attributes:
        revision: the number that the study's revision will have.
        digest: the digest of the amended settings, to which approvals are bound.
        by, at: the site that proposed it, and the Unix time of that.
        undecided: the sites that must still approve or refuse it.
        lacks: the number of further sites that must approve it.
        notes: the operators' comments on their decisions.
        text: its state, for display, such as "revision 2 waits for b and c".
    """

    revision: int
    digest: Digest
    by: NodeName
    at: WallTime
    approved_by: list[NodeName]
    refused_by: list[NodeName]
    undecided: list[NodeName]
    lacks: int
    notes: dict[NodeName, str] = {}
    text: str


class RevisionView(Struct, frozen=True, kw_only=True):
    """The settings of a study during a part of its run.

    Attributes:
        number: 1 for the study as it was started.
        by, at: the site that started the study, proposed the amendment or withdrew one, and the Unix time of that.
        base_version: the study's latest version when the settings took effect. They trained the later versions, and
            evaluated this one.
        first_round, last_round: the training rounds with these settings. ``last_round`` is lower if there was none.
        is_withdrawal: whether the study has returned to earlier settings, which have the same digest.
        refused_by: the sites that the settings name, but that have refused them and sent nothing under them.
        trained_sites: the sites whose updates are in these rounds. None if the lineage does not show them all, and in a
            study that was never amended, whose ``participation`` has them.
    """

    number: int
    study: Study
    digest: Digest
    by: NodeName
    at: WallTime
    base_version: Version
    first_round: int
    last_round: int
    is_withdrawal: bool = False
    refused_by: list[NodeName] = []
    trained_sites: list[NodeName] | None = None
