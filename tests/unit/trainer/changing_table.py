"""A site whose table is exported again between rounds. The feature ``id`` is a row's true identity, for tests only."""

import itertools
from collections import Counter
from typing import NamedTuple

import torch

from appliance.common.clock import system_clock
from appliance.common.ids import compute_digest, start_id
from appliance.protocol.settings import Data, Machine
from appliance.site.work_orders import WorkOrder
from appliance.study_setup.study_file import study_from_mapping
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.loaded_data import LoadedData
from appliance.trainer.process.study_session import Session, create_trainer


class Row(NamedTuple):
    id: int
    age: float
    patient: str
    sick: int


COLUMNS = {"columns": list(Row._fields)}
GROUP = {"group": "patient"}


def make_rows(ids):
    return [
        Row(id=index, age=20 + index % 53 + index % 4 / 4, patient=f"p{index // 3}", sick=index % 2) for index in ids
    ]


def aged(rows):
    return [row._replace(age=row.age + 1) for row in rows]


def ids_of(dataset):
    batches = dataset.batches(torch.arange(len(dataset)).split(10_000))
    return Counter(int(value) for features, _ in batches for value in features[:, 0].tolist())


class ChangingSite:
    """Executes work orders as a task process does: it keeps its session until the records or the files change."""

    def __init__(self, directory, *, data=(), privacy=(), **options):
        self.directory = directory
        self.data = Data("table", directory / "rows.csv", **dict(data))
        options = {"label": "sick", "classes": ["0", "1"], "numbers": ["id", "age"]} | options
        options = {key: value for key, value in options.items() if value is not None}
        self.task = {"name": "tabular", "data": "rows", "options": options}
        self.privacy = {"exchange": "sum", **dict(privacy)}
        self.rounds = itertools.count(1)
        self.limits = {"last": 30}
        self.origins = {}
        self.last_rounds = {}
        self.order_fields = {}
        self.session = None

    @property
    def study(self):
        initial = "study:earlier" if self.origins else None
        study = {"name": f"study{len(self.origins)}", "initial": initial, "rounds": self.limits}
        return study_from_mapping(study | {"task": self.task, "privacy": self.privacy})

    @property
    def start(self):
        return start_id(self.study.digest, 1.0)

    @property
    def history(self):
        return self.session.history

    @property
    def training(self):
        return ids_of(self.session.trainer.task.training)

    @property
    def validation(self):
        return ids_of(self.session.trainer.task.held_out)

    def export(self, rows, name="rows.csv"):
        lines = [",".join(map(str, row)) + "\n" for row in [Row._fields, *rows]]
        staged = self.directory / "staged"
        staged.write_text("".join(lines))
        staged.replace(self.directory / name)

    def restart(self):
        self.session = None

    def follow_up(self):
        self.origins = {self.start: True} | self.origins
        self.restart()

    def run(self, rows=None, kind="describe"):
        """Execute one round, after exporting any rows. A statistics round counts as training, and is fast."""
        if rows is not None:
            self.export(rows)

        number = next(self.rounds)
        order = WorkOrder(
            kind=kind,
            round=number,
            base=compute_digest(bytes(number)),
            study=self.study,
            started_at=1.0,
            origins=self.origins,
            has_trained=self.start in self.last_rounds,
            last_rounds=dict(self.last_rounds),
            **self.order_fields,
        )
        has_other_records = SampleHistory(self.directory, order.study).begin(order)
        if self.session is None or has_other_records or self.watch.has_changed():
            self._load(order.study)

        result = self.session.execute(order, self.session.trainer.initial_model, lambda *_: "")
        self.last_rounds[self.start] = number
        return result

    def _load(self, study):
        datasets = {"rows": self.data}
        self.watch = DatasetWatch("rows", lambda: datasets)
        history = SampleHistory(self.directory, study)
        trainer = create_trainer(study, datasets, Machine(), self.directory, None, history=history, watch=self.watch)
        data = LoadedData(self.directory, study, trainer, history, self.watch)
        self.session = Session(trainer, 0.0, self.directory / "checkpoint", system_clock, history=history, data=data)
