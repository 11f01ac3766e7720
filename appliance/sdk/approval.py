"""Decisions of this site's operator about a study: written to a file for the trainer, then sent to the cluster."""

from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, short
from appliance.common.study import Study
from appliance.config.config import load
from appliance.operator.client import NodeApi
from appliance.protocol.requests import SetApproval
from appliance.trainer.approvals import Approvals, approver


def start(file: Path, study: Study, initial: bytes | None) -> None:
    """Start a study in the whole cluster, and approve it at this site.

    Args:
        file: the node's configuration.
        initial: the model with which it begins, if it names a file.
    """
    config = load(file)
    # The approval stays if the start fails: it is for exactly this study, which may run already, or be tried again.
    Approvals(file.parent, config.studies.accept).add(study, approver())
    NodeApi(config.state).start_study(study, initial)


def decide(file: Path, name: StudyName, *, approves: bool, digest: str = "") -> None:
    """Approve or refuse a study at this site; ``digest``: only if the study still has this digest."""
    config = load(file)
    api, approvals = NodeApi(config.state), Approvals(file.parent, config.studies.accept)
    found = api.study(name).study
    if not found.digest.removeprefix("sha256:").startswith(digest.removeprefix("sha256:")):
        raise OperatorError(f"the study {name} is now {short(found.digest)}, and not {digest}: look at it again")
    if approves:
        approvals.add(found, approver())
    else:
        approvals.remove(found)
    api.ask(SetApproval(name, found.digest, approves))
