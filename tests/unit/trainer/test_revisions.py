"""The trainer tells a study's revisions apart, and keeps one record of their data."""

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Amends, Study
from appliance.site.order_source import STUDY_VARIABLE, OrderSource
from appliance.site.work_orders import FinalModel, IdlePolicy, SiteInfo, WorkOrder
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.programs.program_data import ProgramData
from appliance.trainer.programs.study_state import LocalStudyState, fetch_study_state

FIRST = Study("s", task=TaskSettings(name="script", data="rows"))
SECOND = replace(FIRST, amends=Amends(2, FIRST.digest, FIRST.digest))
OTHER = replace(FIRST, description="another study of this name")


@pytest.mark.parametrize(
    ("running", "revisions", "expected"),
    [
        (FIRST, [FIRST, SECOND], LocalStudyState.SUPERSEDED),
        (SECOND, [FIRST, SECOND], LocalStudyState.ACTIVE),
        (SECOND, [FIRST], LocalStudyState.SUPERSEDED),
        (FIRST, [FIRST, SECOND, FIRST], LocalStudyState.ACTIVE),
        (SECOND, [OTHER], LocalStudyState.ABSENT),
    ],
)
def test_only_the_revision_in_effect_is_active(running, revisions, expected):
    digests = tuple(study.digest for study in revisions)
    policy = IdlePolicy(studies={"s": digests[-1]}, revisions={"s": digests} if len(digests) > 1 else {})
    site = SimpleNamespace(
        ask=lambda *_: msgspec.json.encode(SiteInfo(studies={"s": "open"})),
        spare_time=lambda: msgspec.to_builtins(policy),
    )
    assert fetch_study_state(site, SimpleNamespace(require=lambda _: None), running) is expected


@pytest.mark.parametrize(("running", "has_ended"), [(FIRST, False), (SECOND, True)])
def test_loop_ends_only_in_the_revision_with_which_the_study_has_finished(monkeypatch, running, has_ended):
    monkeypatch.setenv(STUDY_VARIABLE, f"s@{running.digest}")
    final = FinalModel(digest=FIRST.digest, started_at=1.0, trained_rounds=1, study=SECOND.digest)
    info = SiteInfo(studies={"s": "finished"}, final_models={"s": final})
    node = SimpleNamespace(site_info=lambda: msgspec.to_builtins(info))
    assert OrderSource(node, None, until_finished=True)._has_ended() == has_ended


@pytest.mark.slow
def test_change_of_a_scripts_data_counts_across_the_trial_of_an_amendment(tmp_path):
    table = tmp_path / "rows.csv"

    def start(kind, study):
        order = WorkOrder(kind, 1, None, study, started_at=float(kind == "train"))
        watch = DatasetWatch("rows", lambda: {"rows": Data("table", table)})
        return ProgramData(tmp_path / "trainer", order, watch).check().state.changes

    table.write_text("age\n1\n")
    assert start("train", FIRST) == 0
    table.write_text("age\n1\n2\n")
    start("first", SECOND)
    assert start("train", SECOND) == 1
