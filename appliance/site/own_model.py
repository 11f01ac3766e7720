"""What a script and its trainer exchange about the site's own model. The model never leaves the site."""

from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct

from appliance.common.ids import Digest
from appliance.protocol.model_metadata import SampleCount

OWN_MODEL_VARIABLE = "P2PFL_OWN_MODEL"
"""The file in which a script leaves the site's own model, for its trainer to store."""
KEPT_STATE_VARIABLE = "P2PFL_KEPT_STATE"
"""The directory of the state that all revisions of a study share. Only the trainer sets it."""
PERSONAL_STATE_PREFIX = "personal"
"""Begins the name of the directory, among the states after the rounds, that has the state of the personal epochs."""
SIMULATION_VARIABLE = "P2PFL_SIMULATION"
"""Set by ``simulate``, which shows a script's notices and compares its models itself."""
BASE_KEY = "personalized_from"
"""Metadata of that file: the digest of the global model from which it descends."""
PENDING_MAGIC = b"p2pfl-node personal epochs 1\n"


class PersonalReport(Struct, frozen=True, forbid_unknown_fields=True):
    """The metrics before and after the personal epochs, on ``samples`` validation samples.

    Attributes:
        model: the digest of the global model.
        note: how the epochs have differed from the script's plan; empty if they have not.
    """

    model: Digest
    samples: SampleCount
    before: dict[str, float | None]
    after: dict[str, float | None]
    note: Annotated[str, Meta(max_length=1000)] = ""


def pending_path(checkpoints: Path, study: str) -> Path:
    """Return a file that exists until the personal epochs are done. It has the script's latest work order.

    During these epochs, the script touches the file whenever it advances.
    """
    return checkpoints / f"{study}.personal"
