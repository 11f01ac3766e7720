"""A site's work orders after its table has changed. Each order gets a new session, as after a restart."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.aggregation.initial_model import describe_initial_model
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Data, Machine, Privacy, Rounds, Training
from appliance.protocol.study import Amends, Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.loaded_data import LoadedData
from appliance.trainer.process.study_session import Session, create_trainer
from tests.unit.trainer.process.changed_data_helpers import STUDY
from tests.unit.trainer.process.tables import TASK, export

pytestmark = pytest.mark.slow


class Site:
    """A site that has trained one round on 300 rows."""

    def __init__(self, directory, study=STUDY):
        self.directory = directory
        self.study = study
        self.table = directory / "rows.csv"
        export(self.table, 300)
        self.base = self.execute("first", None).weights
        self.first = self.execute("train", self.base)

    def execute(self, kind, base, round_=1, *, is_taken=True, **fields):
        if kind == "train":
            fields.setdefault("study_round", round_)
        order = WorkOrder(kind, round_, base and compute_digest(base), self.study, **fields)
        datasets = {"rows": Data("table", self.table)}
        watch = DatasetWatch("rows", lambda: datasets)
        history = SampleHistory(self.directory, self.study)
        history.begin(order)

        trainer = create_trainer(self.study, datasets, Machine(), self.directory, None, history=history, watch=watch)
        data = LoadedData(self.directory, self.study, trainer, history, watch)
        session = Session(trainer, 0, self.directory / "checkpoint", system_clock, history=history, data=data)
        result = session.execute(order, lambda: base, lambda *_: "")
        if not is_taken:
            session.keep_result(order, result)
        self.report = session.data_report(order)
        self.trainer = trainer
        return result


def test_repeated_round_fails_until_the_table_is_restored(tmp_path):
    site = Site(tmp_path)
    site.execute("train", site.first.weights, 2)
    export(site.table, 299)
    for base in (site.first.weights, site.base):
        with pytest.raises(OperatorError, match="study stop s"):
            site.execute("train", base, 3)

    export(site.table, 300)
    assert site.execute("train", site.base) == site.first
    assert site.report.state.changes == 0


def test_amendment_neither_forgets_a_change_nor_allows_a_second_result_on_other_rows(tmp_path):
    site = Site(tmp_path)
    export(site.table, 310)
    site.execute("train", site.first.weights, 2)

    site.study = replace(STUDY, rounds=Rounds(last=4), amends=Amends(2, STUDY.digest, STUDY.digest))
    with pytest.raises(OperatorError, match="study stop s"):
        site.execute("train", site.base, 3)
    site.execute("train", site.first.weights, 2)
    assert site.report.state.changes == 1


@pytest.mark.parametrize(("rows", "is_taken"), [(300, False), (310, True)])
def test_result_that_the_node_may_lack_is_sent_again_after_an_export(tmp_path, rows, is_taken):
    site = Site(tmp_path)
    export(site.table, rows)
    result = site.execute("train", site.first.weights, 2, study_round=2, is_taken=is_taken)
    state = site.report.state
    export(site.table, 320)
    assert site.execute("train", site.first.weights, 5, study_round=2) == result
    assert site.report.state == state
    assert site.execute("train", result.weights, 6, study_round=3).samples > result.samples


def test_final_evaluation_of_a_repeated_model_sends_the_earlier_statistics(tmp_path):
    site = Site(tmp_path)
    export(site.table, 200)
    final = site.execute("judge", site.base)
    assert (final.samples, final.counts) == (site.first.samples, site.first.counts)


def test_study_that_starts_again_trains_on_the_present_table(tmp_path):
    site = Site(tmp_path)
    export(site.table, 150)
    assert site.execute("train", site.base, started_at=1.0).samples < 150
    assert (site.report.state.revision, site.report.state.changes) == (1, 0)


def test_edited_rows_only_train_and_their_columns_are_reported_for_the_checks(tmp_path):
    site = Site(tmp_path)
    export(site.table, 300, shift=1)
    assert site.execute("train", site.first.weights, 2).samples == 300
    assert site.report.state.changes == 1
    assert site.report.state.lacks_validation
    assert site.report.statistics
    assert site.report.warnings


def test_private_round_of_trees_is_sent_again_for_free(tmp_path):
    task = replace(STUDY.task, options={**TASK["options"], "model": "trees"})
    site = Site(tmp_path, Study("s", task=task, rounds=Rounds(last=4), privacy=Privacy("sum", epsilon=8.0)))
    spent = site.trainer.epsilon
    export(site.table, 200)
    assert site.execute("train", site.base) == site.first
    assert site.trainer.epsilon == spent


def test_private_round_is_sent_again_for_free_and_the_row_count_stays(tmp_path):
    site = Site(tmp_path, replace(STUDY, privacy=Privacy("sealed", epsilon=8.0)))
    spent = site.trainer.epsilon
    export(site.table, 200)
    assert site.execute("train", site.base) == site.first
    assert site.trainer.epsilon == spent

    assert site.execute("train", site.first.weights, 2).samples == site.first.samples
    assert len(site.trainer.task.training) < 200
    assert spent < site.trainer.epsilon <= 8


def test_trees_refuse_a_repeated_round_on_other_rows(tmp_path):
    task = replace(STUDY.task, options={**TASK["options"], "model": "trees"})
    site = Site(tmp_path, replace(STUDY, task=task, training=Training()))
    export(site.table, 299)
    with pytest.raises(OperatorError, match="study stop s"):
        site.execute("train", site.base)


def test_new_private_study_asks_for_column_counts_and_a_request_for_sums_spends_nothing(tmp_path):
    study = msgspec.structs.replace(STUDY, rounds=Rounds(last=3), privacy=Privacy("sealed", epsilon=8.0))
    site = Site(tmp_path, study)
    trainer = site.trainer
    initial = describe_initial_model(study, site.base, compute_digest(site.base), trainer.fingerprint, trainer)
    assert initial.has_column_counts is True

    spent = trainer.epsilon
    with pytest.raises(OperatorError):
        site.execute("describe", site.base, 2, columns=initial.columns)
    site.execute("first", None)
    assert site.trainer.epsilon == spent
    assert site.execute("describe", site.base, 2, columns=initial.columns, has_column_counts=True).counts
