"""The question whether a site can run a study."""

from collections.abc import Iterable
from enum import Enum, auto
from pathlib import Path

from msgspec import Struct

from appliance.common.ids import NodeName, start_id
from appliance.config.config import Config
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.sdk.views.studies import StudyDetails
from appliance.site.work_orders import origins_at
from appliance.study_setup.base_model import BaseModel


class Depth(Enum):
    """How much an assessment may do. Each depth includes the checks of the earlier ones."""

    SETTINGS = auto()
    """It reads no row, and only hashes and parses the study's code."""
    TABLE = auto()
    """It loads the table of a built-in task. It builds no model, whose size an unapproved study could choose."""
    FIRST_STEP = auto()
    """It runs the study's code: a mini-batch, a program's round, or the first sum of an analysis."""
    REPORT = auto()
    """It also runs an analysis to its end, on this site's rows alone."""


class StudyStart(Struct, frozen=True, kw_only=True):
    """What the cluster knows about a study. The defaults stand for a study that has not been started.

    Attributes:
        id: the study's ``start_id``.
        task, origins: as in ``WorkOrder``.
    """

    id: str = ""
    task: str = ""
    origins: dict[str, bool] = {}

    @classmethod
    def of_details(cls, details: StudyDetails, site: NodeName, studies: Iterable[StudyDetails]) -> "StudyStart":
        """A proposal has no origins yet, so it gets those of the study that its ``initial`` names."""
        if details.view.proposal:
            for parent in studies:
                if details.study.initial == STUDY_REF_PREFIX + parent.view.name:
                    return cls(origins=origins_at(site, parent.origins))

        own = start_id(details.study.first_digest, details.at)
        origins = origins_at(site, details.origins)
        origins.pop(own, None)
        return cls(id=own, task=details.fingerprint, origins=origins)


class ReadinessRequest(Struct, frozen=True, kw_only=True):
    """A study and a site. ``trainer_dir`` is only read. Without ``base``, a new model stands in for ``initial``.

    ``libraries`` is the directory of a prepared environment's packages, for a review, which must run none of them.
    """

    study: Study
    bundle: Bundle | None
    config: Config
    trainer_dir: Path
    start: StudyStart
    base: BaseModel | None = None
    libraries: str = ""
