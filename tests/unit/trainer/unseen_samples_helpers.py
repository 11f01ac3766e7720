"""What ``test_unseen_samples.py`` shares with other tests."""

from msgspec.structs import replace

from appliance.common.clock import system_clock
from appliance.protocol.settings import Machine
from appliance.site.work_orders import WorkOrder
from appliance.study_setup.study_file import study_from_mapping
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.loaded_data import LoadedData
from appliance.trainer.process.study_session import Session, create_trainer

SHARED = {"exchange": "sum", "site_metrics": "shared"}
UNSEEN = {"last": 0, "rows": "unseen"}


def evaluate(site, origins=None, *, table=None, privacy=SHARED, rounds=UNSEEN, **fields):
    """Load an evaluation of the model of the site's study, and return its session. ``table`` is another dataset."""
    task = site.task
    data = site.data
    if table is not None:
        task = task | {"data": "other"}
        data = replace(data, path=site.directory / table)

    settings = {"name": "exam", "initial": "study:earlier", "task": task, "rounds": rounds, "privacy": privacy}
    study = study_from_mapping(settings)
    origins = origins or {site.start: True} | site.origins
    order = WorkOrder("judge", 99, "", study, started_at=2.0, origins=origins, **fields)
    history = SampleHistory(site.directory, study)
    history.begin(replace(order, kind="first"))

    datasets = {task["data"]: data}
    watch = DatasetWatch(task["data"], lambda: datasets)
    trainer = create_trainer(study, datasets, Machine(), site.directory, None, history=history, watch=watch)
    history.record(order, trains=False)
    loaded = LoadedData(site.directory, study, trainer, history, watch)
    return Session(trainer, 0.0, site.directory / "checkpoint", system_clock, history=history, data=loaded)
