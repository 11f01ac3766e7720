"""Records the scripts that have yielded to another study, so that the code after their loops still runs."""

from pathlib import Path

import msgspec

from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.site.yielding import YIELDED_MAGIC, yielded_path
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove
from appliance.trainer.loading.workspace import CHECKPOINT_DIR, KEPT_STATE_PREFIX, revision_state_path

_order_decoder = msgspec.json.Decoder(WorkOrder)


class YieldedScripts:
    """Methods raise StateError."""

    def __init__(self, trainer_dir: Path) -> None:
        self._directory = trainer_dir

    def __contains__(self, study: Study) -> bool:
        return self._path(study).exists()

    def add(self, order: WorkOrder) -> None:
        path = self._path(order.study)
        if not path.exists():
            prepare_directory(path.parent)
            write_checksummed(path, YIELDED_MAGIC, msgspec.json.encode(order))

    def discard(self, study: Study) -> None:
        remove(self._path(study))

    def studies(self) -> list[Study]:
        pattern = yielded_path(Path(CHECKPOINT_DIR, f"{KEPT_STATE_PREFIX}*"), "*")
        studies = []
        for path in self._directory.glob(str(pattern)):
            order = read_or_default(None, path, YIELDED_MAGIC, _order_decoder.decode)
            if order is not None and path.absolute() == self._path(order.study):  # a script can write this file
                studies.append(order.study)
        return studies

    def _path(self, study: Study) -> Path:
        return yielded_path(revision_state_path(self._directory, study), study.name)
