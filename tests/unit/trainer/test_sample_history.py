"""No sample that trained a model validates a study that starts from it, unless the site says that it can't tell."""

import itertools
import re
from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

from appliance.common.clock import system_clock
from appliance.common.data_problems import DataError
from appliance.common.ids import start_id
from appliance.protocol.settings import Data, Machine
from appliance.site.work_orders import UNKNOWN_ORIGIN, WorkOrder
from appliance.study_setup.study_file import study_from_mapping
from appliance.tables.report_lines import WarningLine
from appliance.trainer.datasets.plain_datasets import wrap_datasets
from appliance.trainer.evaluation import sample_records
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.evaluation.sample_keys import content_keys
from appliance.trainer.evaluation.sample_records import TRAINED_SAMPLES_DIR
from appliance.trainer.loading import task_loader
from appliance.trainer.process.study_session import Session, create_trainer
from appliance.trainer.tabular.predict import predict
from appliance.trainer.task import Samples, Stored
from tests.unit.trainer.any_model_helpers import CustomTask

ROWS = [(index, index % 97, 1000 - index, "yes" if index % 3 else "no") for index in range(600)]
GROUP, TIME = {"group": "patient"}, {"time": "day"}

pytestmark = pytest.mark.slow


class Site:
    def __init__(self, directory):
        self.directory = directory
        self.names = (f"study{index}" for index in itertools.count())

    def write(self, rows, name="rows.csv", number="{}"):
        lines = (f"{number.format(x)},{patient},{day},{label}\n" for x, patient, day, label in rows)
        (self.directory / name).write_text("x,patient,day,sick\n" + "".join(lines))
        return self.directory / name

    def study(self, *, initial=None, data="rows", rounds=(), privacy=(), **options):
        options = {"label": "sick", "classes": ["no", "yes"], "numbers": ["x"]} | options
        study = {"name": next(self.names), "initial": initial, "rounds": {"last": 4, **dict(rounds)}}
        task = {"name": "tabular", "data": data, "options": options}
        return study_from_mapping(study | {"task": task, "privacy": {"exchange": "sum", **dict(privacy)}})

    def run(self, *parents, study=None, dataset=None, origins=(), has_trained=False, **settings):
        """Execute the first round of a study that descends from the sessions ``parents``; return its session."""
        origins = {start_id(each.study.digest, 1.0): True for each in parents} | dict(origins)
        study = study or self.study(initial="study:earlier" if origins else None, **settings)
        kind = "describe" if study.trains_at("here") else "judge"
        order = WorkOrder(kind, 1, "", study, started_at=1.0, origins=origins, has_trained=has_trained)
        history = SampleHistory(self.directory, study)
        history.begin(order)
        datasets = {study.task.data: dataset or Data("table", self.directory / "rows.csv")}
        trainer = create_trainer(study, datasets, Machine(), self.directory, None, node="here", history=history)
        session = Session(trainer, 0.0, self.directory / "checkpoint", system_clock, history=history)
        session.execute(order, trainer.initial_model, lambda *_: "")
        session.study = study
        return session


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.write(ROWS)
    return site


def values(dataset):
    return Counter(next(dataset.batches([torch.arange(len(dataset))]))[0][:, 0].tolist())


def trained(session):
    return values(session.trainer.task.training)


def validating(session):
    return values(session.trainer.task.held_out)


@pytest.mark.parametrize("model", [{}, {"model": "trees"}])
@pytest.mark.parametrize(
    "change",
    [{"held_out": 0.9}, {"split": GROUP}, {"split": TIME}, {"seed": 1}, {"data": "other", "held_out": 0.5}],
)
def test_follow_up_with_another_split_keeps_exactly_the_untrained_rows(site, model, change, caplog):
    first, settings = site.run(**model), model | change
    settings["dataset"] = Data("table", site.directory / "rows.csv", seed=settings.pop("seed", 0))
    unchecked, second = validating(site.run(**settings)), site.run(first, **settings)
    assert validating(second) == unchecked - trained(first) != unchecked
    assert second.history.overlap == "removed"
    assert f"{(unchecked & trained(first)).total()} of {unchecked.total()} " in caplog.text


@pytest.mark.parametrize("split", [{}, {"split": GROUP}, {"split": TIME}])
@pytest.mark.parametrize("distinct", [5, 600])
def test_same_split_of_a_reordered_and_resaved_table_loses_no_row(site, split, distinct, caplog):
    rows = [(x % distinct, *rest) for x, *rest in ROWS]
    site.write(rows)
    first = site.run(**split)
    site.write(rows[::-1], number="{:.2f}")
    second = site.run(first, **split)
    assert (validating(second), second.history.overlap) == (validating(first), "none")
    assert "WARNING" not in caplog.text


def test_grown_table_validates_on_its_new_rows_too(site):
    site.write(ROWS[:300])
    first = site.run()
    site.write(ROWS)
    second = site.run(first)
    assert (validating(second), second.history.overlap) == (validating(site.run()), "none")


def test_rows_of_every_study_of_a_chain_are_left_out(site):
    first = site.run(held_out=0.5)
    second = site.run(first, held_out=0.5, split=GROUP)
    third = site.run(second, first, rounds={"validation_only": ["here"]})
    assert set(validating(third)) == {*range(600)} - set(trained(first)) - set(trained(second))
    assert validating(site.run(third, first, held_out=0.5)) == validating(first)


def test_rows_that_trained_in_another_shard_are_left_out(site):
    shard = partial(Data, "table", site.directory / "rows.csv", shards=2)
    study = site.study()
    ours, theirs = (site.run(study=study, dataset=shard(shard=0)), site.run(dataset=shard(shard=1)))
    second = site.run(ours, dataset=shard(shard=0), held_out=0.9)
    assert not validating(second) & (trained(ours) + trained(theirs))
    assert site.run(ours, dataset=shard(shard=0)).history.overlap == "none"


def test_validation_file_copied_from_the_training_file_is_checked(site):
    first = site.run()
    second = site.run(first, dataset=Data("table", site.write(ROWS), held_out=site.write(ROWS[:300], "part.csv")))
    assert set(validating(second)) == {*range(300)} - set(trained(first))


def test_too_few_untrained_rows_fail_the_task(site):
    first = site.run(split=TIME)
    with pytest.raises(DataError) as error:
        site.run(first, dataset=Data("table", site.write(ROWS), held_out=site.write(ROWS[115:300], "part.csv")))
    assert error.value.problem == "trained-rows"


def test_edited_rows_only_train_but_the_rows_of_another_dataset_validate(site):
    first = site.run()
    edited = [(x + 0.5, *rest) for x, *rest in ROWS]
    assert site.run(first, data="new", dataset=Data("table", site.write(edited, "new.csv"))).history.overlap == "none"
    site.write(ROWS[100:])
    assert site.run(first).history.overlap == "none"
    site.write(edited)
    second = site.run(first, data="renamed")
    assert (trained(second).total(), second.history.lacks_validation) == (600, True)


@pytest.mark.parametrize(
    ("origins", "overlap"), [({UNKNOWN_ORIGIN: True}, "unknown"), ({"a-1": True}, "unknown"), ({"a-1": False}, "none")]
)
def test_missing_record_is_unknown_unless_the_site_never_trained(site, origins, overlap):
    assert site.run(origins=origins).history.overlap == overlap


def test_record_that_began_late_or_is_damaged_is_unknown(site):
    assert site.run(site.run(has_trained=True)).history.overlap == "unknown"
    first = site.run()
    path = site.directory / TRAINED_SAMPLES_DIR / start_id(first.study.digest, 1.0)
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_bytes(path.read_bytes()[:-1])
    assert site.run(first).history.overlap == "unknown"


def test_oldest_records_are_removed_beyond_the_limit(site, monkeypatch):
    monkeypatch.setattr(sample_records, "MAX_BYTES", 4 * 8 * len(ROWS))
    first, second = site.run(), site.run()
    assert [site.run(each).history.overlap for each in (second, first)] == ["none", "unknown"]


def test_running_study_keeps_its_validation_set_when_its_origin_is_deleted(site):
    second = site.run(site.run(), held_out=0.9)
    restarted = site.run(study=second.study, origins={UNKNOWN_ORIGIN: True})
    assert (validating(restarted), restarted.history.overlap) == (validating(second), "removed")


def test_private_study_leaves_rows_out_without_telling_other_sites(site):
    first = site.run()
    site.write([(-1, 0, 0, "no"), *ROWS[50:]])
    second = site.run(first, held_out=0.9, rounds={"last": 0}, privacy={"epsilon": 1.0})
    assert (validating(second) & trained(first), second.history.overlap) == (Counter(), "none")


def test_one_more_row_changes_the_validation_set_by_at_most_one_row(site):
    rows = [(x % 4, *rest) for x, *rest in ROWS[:200]]

    def validation_set(table):
        site.write(table)
        return validating(
            site.run(site.run(split=GROUP), split=TIME, held_out=0.5, rounds={"validation_only": ["here"]})
        )

    before = validation_set(rows)
    for patient in range(8):
        after = validation_set([(1, patient, 900, "yes"), *rows])
        assert (after - before).total() + (before - after).total() <= 1


@pytest.mark.parametrize("wrap", [Stored, lambda dataset: dataset], ids=["stored", "plain"])
@pytest.mark.parametrize("has_ids", [True, False])
def test_lazy_samples_are_left_out_by_their_ids_or_else_unknown(site, monkeypatch, has_ids, wrap):
    samples = TensorDataset(torch.arange(100.0)[:, None].repeat(1, 4), torch.arange(100) % 3)

    def run(boundary, *parents):
        task, parts = CustomTask(partial(nn.Linear, 4, 3)), (range(boundary), range(boundary, 100))
        task.training, task.held_out = (wrap(Subset(samples, part)) for part in parts)
        if has_ids:
            task.sample_ids = lambda dataset: [f"{index}.png" for index in parts[dataset is not task.training]]
        monkeypatch.setattr(task_loader, "load", lambda *_, **__: wrap_datasets(task))
        return site.run(*parents)

    second = run(50, run(80))
    expected = (range(80, 100), "removed") if has_ids else (range(50, 100), "unknown")
    assert (validating(second), second.history.overlap) == (Counter(expected[0]), expected[1])


def test_predict_rests_its_results_on_untrained_rows_or_warns(site):
    first = site.run()

    def results(rows, started_at=1.0):
        lines, table = [], site.write(rows, "predict.csv")
        find = partial(SampleHistory(site.directory, first.study).find_trained, started_at, table)
        arguments = first.study.task.options, first.trainer.initial_model(), table, site.directory / "out.csv"
        predict(*arguments, report=lines.append, find_trained=find)
        count = sum(map(int, re.findall(r"of (\d+) rows with", "\n".join(lines))))
        return count, any(isinstance(line, WarningLine) for line in lines)

    assert results(ROWS) == (validating(first).total(), False)
    assert results([(x + 0.5, *rest) for x, *rest in ROWS]) == (600, False)
    assert results([row for row in ROWS if row[0] in trained(first)]) == (trained(first).total(), True)
    assert results(ROWS, started_at=2.0) == (600, True)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.bool, torch.float64])
@pytest.mark.parametrize("width", [2, 5000])
def test_keys_depend_on_a_samples_content_alone(dtype, width):
    features = torch.eye(width, dtype=dtype)[[0, 1, 0, 0]]
    samples = Samples({"x": features.T.contiguous().T}, torch.tensor([0, 0, 0, 1]))
    keys = content_keys(samples).tolist()
    assert (keys[0], len({*keys})) == (keys[2], 3)
    for indices in ([3, 1], []):
        part = Samples(*next(samples.batches([torch.tensor(indices, dtype=torch.int64)])))
        assert content_keys(part).tolist() == [keys[index] for index in indices]


def test_table_exported_again_with_other_rounding_is_announced_under_any_name(site):
    site.write([(x + (x % 50) / 1000, *rest) for x, *rest in ROWS])
    first = site.run()
    rounded = Data("table", site.write(ROWS, "rounded.csv"))
    assert site.run(first, data="other", dataset=rounded, held_out=0.9).history.overlap == "unknown"
