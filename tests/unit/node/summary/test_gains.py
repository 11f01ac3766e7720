"""The table of who gains: its verdicts, and what it withholds."""

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from appliance.cli.shared.summary_output import print_summary
from appliance.node.summary import gains
from appliance.protocol.gain_reports import Figures, GainRecord
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from appliance.sdk.summary_tables import summary_tables
from appliance.sdk.views.summary import Performance, ResultSummary, SitePart

SITES = ["a", "b", "c"]
STUDY = Study(name="s", rounds=Rounds(watch="loss"), privacy=Privacy(site_metrics="shared", site_gains="shared"))
RECORD = GainRecord(
    ending=STUDY.digest,
    state="done",
    samples=400,
    events=100,
    version=3,
    alone=Figures(accuracy=0.7, auroc=0.7, loss=0.6),
    global_model=Figures(accuracy=0.8, auroc=0.9, loss=0.4),
)
SUMMARY = ResultSummary(
    study="s",
    version=2,
    metrics={"auroc": "AUROC", "accuracy": "Accuracy", "loss": "Loss"},
    groups=[Performance(name="internal", role="internal", sites=SITES, rows=1200)],
    by_site=[Performance(name=site, role="internal", sites=[site], rows=400) for site in SITES],
    sites=[SitePart(site=site, role="internal", trained=True, training="", evaluated=True) for site in SITES],
)


@pytest.fixture(autouse=True)
def _finished_binary_study(monkeypatch):
    monkeypatch.setattr(gains, "find_ending", lambda _: STUDY.digest)
    monkeypatch.setattr(gains, "find_outcome", lambda _: "binary")


def summarize(summary=SUMMARY, study=STUDY, **records):
    state = SimpleNamespace(study=study, approvals={"a": True, "b": True}, trained_rounds=3)
    return gains.with_gains(summary, state, records)


def first_site(record, summary=SUMMARY):
    return summarize(summary, a=record).gains.sites[0]


@pytest.mark.parametrize(
    ("change", "verdict"),
    [
        ({}, "better"),
        ({"alone": Figures(auroc=0.99)}, "worse"),
        ({"samples": 40, "events": 10}, "unclear"),
        ({"has_repeated_persons": True}, "unclear"),
        ({"alone": Figures(loss=9.0), "global_model": Figures(loss=0.1)}, "unclear"),
    ],
)
def test_only_disjoint_intervals_of_independent_samples_give_a_verdict(change, verdict):
    assert first_site(replace(RECORD, **change)).verdicts == {"global_vs_alone": verdict}


def test_model_with_local_layers_is_the_personalized_one():
    assert list(first_site(replace(RECORD, has_local_layers=True)).estimates) == ["alone", "personalized"]


@pytest.mark.parametrize(
    ("record", "summary"),
    [
        (replace(RECORD, events=None), SUMMARY),
        (RECORD, replace(SUMMARY, by_site=[replace(site, is_withheld=True) for site in SUMMARY.by_site])),
        (RECORD, replace(SUMMARY, by_site=[])),
    ],
    ids=["small class", "complement", "unknown other sites"],
)
def test_site_that_could_reveal_a_small_class_has_not_even_its_loss(record, summary, capsys):
    summary = summarize(summary, a=record)
    table = summary_tables(summary)["gains"]
    print_summary(summary, is_complete=True)

    assert table["state"][0] == "withheld"
    assert not any(table["value"])
    assert not summary.gains.sites[0].verdicts
    assert "a: withheld" in capsys.readouterr().out


def test_heading_verdict_and_notes_name_the_initial_model():
    summary = summarize(study=replace(STUDY, initial="study:first"), a=RECORD)
    start, verdict, *_ = summary_tables(summary)["notes"]["note"]

    assert "Initial" in summary.gains.models["alone"]
    assert "study:first" in start
    assert "initial model" in verdict
    assert "initial" not in str(summarize(a=RECORD).gains).lower()


def test_table_and_terminal_name_each_site_without_figures(capsys):
    summary = summarize(a=RECORD, stranger=RECORD)
    table = summary_tables(summary)["gains"]
    print_summary(summary, is_complete=True)
    printed = capsys.readouterr().out

    assert dict(zip(table["site"], table["state"], strict=True)) == {"a": "done", "b": "pending", "c": "absent"}
    assert [verdict for verdict in table["vs_alone"] if verdict] == ["better"]
    assert "b: pending" in printed
    assert summary.gains.sites[0].estimates["global"]["auroc"].interval_text in printed


@pytest.mark.parametrize(
    "change",
    [{"events": 400}, {"samples": 0}, {"state": "failed"}, {"alone": {"loss": float("nan")}}, {"alone": {"auroc": 2}}],
)
def test_impossible_record_of_a_peer_does_not_decode(change):
    content = msgspec.msgpack.encode(msgspec.to_builtins(RECORD) | change)

    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(content, type=GainRecord)
