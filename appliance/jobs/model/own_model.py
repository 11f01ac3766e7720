"""The site's own model of a script's study, for ``model export --own``."""

from collections.abc import Sequence

from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.jobs.trainer_directory import trainer_dir
from appliance.protocol.study import Study
from appliance.sdk.views.models import LineageEntry
from appliance.site.own_model import BASE_KEY, pending_path
from appliance.trainer.loading.workspace import kept_state_path


def load_script_model(
    config: Config, study: Study, lineage: Sequence[LineageEntry], required: LineageEntry | None
) -> tuple[bytes, LineageEntry]:
    """Return the model's file, and the version from which it descends, which must be ``required`` if that is given.

    The file has the shared tensors in float32, and the local ones. Raises OperatorError.
    """
    from appliance.trainer.personalization.store import LocalModelStore  # noqa: PLC0415 - imports PyTorch (slow)

    directory = trainer_dir(config)
    if pending_path(kept_state_path(directory, study), study.name).exists():
        raise OperatorError(
            f"this site's personal epochs of {study.name} are not done; see p2pfl-node study wait {study.name}, or "
            "remove --own to export the global model"
        )

    store = LocalModelStore(directory)
    record = store.get(study.name)
    if record is not None and record.study.digest == study.digest:
        content = store.get_model(record)
        if content is None:
            raise OperatorError(f"this site's own model of {study.name} is missing or damaged; restore a backup")
        base = read_metadata(content).get(BASE_KEY)
        for entry in reversed(lineage):
            if entry.digest != base:
                continue
            if required is not None and required.digest != base:
                raise OperatorError(f"this site's own model descends from version {entry.version}; omit the version")
            return content, required or entry

    raise OperatorError(
        f"this site has no model of its own for {study.name}. The trainer stores one at the end of a study whose "
        "script it runs, if that has personal_epochs= or local=. Remove --own to export the global model"
    )
