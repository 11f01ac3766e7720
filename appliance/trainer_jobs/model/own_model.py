"""The site's own model of a script's study, for ``model export --own``."""

from collections.abc import Sequence
from typing import Any, ClassVar

from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.protocol.study import Study
from appliance.sdk.views.models import LineageEntry
from appliance.site.own_model import BASE_KEY
from appliance.trainer_jobs.job import Caller, Job
from appliance.trainer_jobs.trainer_directory import trainer_dir

_NO_MODEL = (
    "this site has no model of its own for this study. The trainer stores one at the end of a study whose latest "
    "script it has run, if that has personal_epochs= or local=. Remove --own to export the global model"
)


class ScriptModelJob(Job[bytes], frozen=True):
    """Reads the trainer's file, which has the shared tensors in float32, and the local ones."""

    result_type: ClassVar[Any] = bytes

    config: Config
    study: Study

    @property
    def code(self) -> None:
        return None

    @property
    def activity(self) -> str:
        return "reading this site's own model"

    def run(self, _: Caller, /) -> bytes:
        from appliance.trainer.personalization.store import LocalModelStore  # noqa: PLC0415 - imports PyTorch (slow)
        from appliance.trainer.programs.own_model import OwnModel  # noqa: PLC0415 - likewise

        name = self.study.name
        directory = trainer_dir(self.config)
        own = OwnModel(directory, self.study)
        if own.is_pending:
            raise OperatorError(
                f"this site's personal epochs of {name} are not done",
                remedy=f"see p2pfl-node study wait {name}, or remove --own to export the global model",
            )

        store = LocalModelStore(directory)
        record = store.get(name)
        if record is None or record.study.first_digest != self.study.first_digest:
            if cause := own.find_interruption():
                raise OperatorError(f"this site's script {cause}. Remove --own to export the global model")
            raise OperatorError(_NO_MODEL)
        content = store.get_model(record)
        if content is None:
            raise OperatorError(f"this site's own model of {name} is missing or damaged", remedy="restore a backup")
        return content


def find_base(script_model: bytes, lineage: Sequence[LineageEntry], required: LineageEntry | None) -> LineageEntry:
    """Return the version from which the model descends. Raises OperatorError if ``required`` is another one."""
    base = read_metadata(script_model).get(BASE_KEY)
    if required is not None and required.digest == base:
        return required

    entries = [entry for entry in lineage if entry.digest == base]
    if not entries:  # the model is from an earlier start of the study
        raise OperatorError(_NO_MODEL)
    if required is not None:
        raise OperatorError(
            f"this site's own model descends from version {entries[-1].version}", remedy="omit the version"
        )
    return entries[-1]
