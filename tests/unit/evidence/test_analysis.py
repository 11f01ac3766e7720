"""The evidence of an analysis: its result, its sites and its totals, and recomputing the result."""

import json
import sys
from base64 import b64decode

import numpy as np
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.evidence.check import RootOfTrust, VerificationError, check
from appliance.protocol.operator_requests import SetStudyState, StartStudy
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.transcript import Question, Totals, Transcript
from appliance.trainer.loading.task_code import code_digest
from tests.memberships import make_membership
from tests.unit.evidence.builder import FIVE_NODES, FOUR_NODES, EvidenceBuilder, to_base64

PLUGIN = """
from pathlib import Path
Path(__file__).with_suffix(".imported").touch()

def analysis(rows, options):
    (count,) = yield [len(rows.numbers("age"))]
    (total,) = yield [rows.numbers("age").sum()]
    return {"age": {"mean": [total / count]}}
"""
RESULT = b'{"age":{"columns":{"mean":[61.5]}}} '
SUMS = (
    Totals(compute_digest(b"[1, [false]]"), np.int64(20).tobytes(), b""),
    Totals(compute_digest(b"[2, [true]]"), b"", np.float64(1230).tobytes()),
)


class AnalysisEvidence(EvidenceBuilder):
    def __init__(self, folder, task, privacy=Privacy("sum")):  # noqa: B008 - frozen
        super().__init__(folder, study=Study(name="ages", task=task, privacy=privacy))
        self.transcript = Transcript(self.study.digest)
        self.request("node0", StartStudy(self.study, InitialModel(self.transcript.digest, "task")))
        self.decide(*FOUR_NODES[1:]).version(digest=self.transcript.digest)

    def _add(self, transcript, question, **fields):
        base, self.transcript = self.transcript.digest, transcript
        return self.version(digest=transcript.digest, base=base, roster=b"r", question=question, **fields)

    def add_sum(self, **fields):
        sums = SUMS[: len(self.transcript.sums) + 1]
        return self._add(replace(self.transcript, sums=sums), Question(sums[-1].question), **fields)

    def finish(self, result=RESULT, error="", **fields):
        question = Question(compute_digest(result), is_final=True, error=error)
        return self._add(replace(self.transcript, result=result), question, **fields)

    def export(self, **changes):
        path, result = self.write(), self.transcript.result
        fields = {"result": result and result.decode(), "totals": to_base64(self.transcript.encode())} | changes
        path.write_text(json.dumps(json.loads(path.read_text()) | {k: v for k, v in fields.items() if v is not None}))
        return path

    def report(self, **changes):
        return "\n".join(check(self.export(**changes), self.folder / "ca.pem", [], root=RootOfTrust([FOUR_NODES])))

    def recompute(self, *options, **changes):
        trust = ["--trust", self.folder / "ca.pem", "--founders", ",".join(FOUR_NODES)]
        done = CliRunner().invoke(
            main, [*map(str, ["evidence", "--recompute", self.export(**changes), *trust, *options])]
        )
        assert done.exception is None or isinstance(done.exception, SystemExit | OperatorError)
        return done.exit_code, f"{done.output}{done.exception or ''}"


@pytest.fixture
def code(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "code").mkdir()
    (tmp_path / "code/audited_ages.py").write_text(PLUGIN)
    yield tmp_path / "code"
    sys.modules.pop("audited_ages", None)


@pytest.fixture
def log(tmp_path, code):
    name = "audited_ages:analysis"
    return AnalysisEvidence(tmp_path, TaskSettings(name, code=code_digest(name, code), kind="analysis"))


def test_report_has_result_sites_and_totals(log):
    report = log.add_sum().add_sum().finish().report()
    assert f"verified: the result of 2 sums over the sites {', '.join(FOUR_NODES)}: {compute_digest(RESULT)}" in report
    assert "evidence.json is version 3" in report
    assert "totals" not in log.report(totals=None)


@pytest.mark.parametrize("result", [None, "", RESULT.decode().replace("61.5", "61.6")])
def test_rejects_missing_or_modified_result(log, result):
    with pytest.raises(VerificationError, match="the result"):
        log.add_sum().add_sum().finish().report(result=result)


def test_withheld_result_is_reported_by_its_digest_and_excuses_no_other_result(log):
    report = log.add_sum().add_sum().finish().report(result=None, totals=None, result_withheld=True)
    assert f"{compute_digest(RESULT)}\nWITHHELD: " in report
    with pytest.raises(VerificationError, match="the result"):
        log.report(result="{}", result_withheld=True)


def test_rejects_result_of_unfinished_analysis(log):
    with pytest.raises(VerificationError, match="the result"):
        log.add_sum().report(result=RESULT.decode())


def test_rejects_modified_totals(log):
    totals = b64decode(json.loads(log.add_sum().add_sum().finish().export().read_text())["totals"])
    with pytest.raises(VerificationError, match="totals"):
        log.report(totals=to_base64(totals.replace(SUMS[0].integers, np.int64(21).tobytes())))


@pytest.mark.parametrize("first", [{}, {"absent": {"node2": "down"}, "updates": 3}])
def test_rejects_sum_over_other_sites(log, first):
    with pytest.raises(VerificationError, match="other sites"):
        log.add_sum(**first).add_sum(absent={"node3": "down"}, updates=3).report()


def test_rejects_sum_over_other_sites_than_the_study_lists(tmp_path):
    log = AnalysisEvidence(tmp_path, TaskSettings(kind="analysis"), Privacy("sum", sites=tuple(FOUR_NODES[:3])))
    with pytest.raises(VerificationError, match="other sites"):
        log.add_sum().report()


def test_accepts_member_that_joins_during_analysis(log):
    log.add_sum().change(make_membership(FIVE_NODES))
    log.add_sum(members=4, updates=4).finish(absent={"node4": "down"}, updates=4)
    assert f"{', '.join(FOUR_NODES)}: {compute_digest(RESULT)}" in log.report()


def test_reports_unfinished_and_failed_analyses(log):
    assert "\nUNFINISHED: " in log.report()
    assert "\nUNFINISHED: " in log.add_sum().report()
    assert "\nFAILED: node1 " in log.decide("node1", approves=False).report()
    assert "\nFAILED: too few rows" in log.finish(b"{}  ", "too few rows").report()


def test_reports_sites_that_differ(log):
    log.add_sum().request("node0", SetStudyState("ages", "stop", differing=("node2", "node3")))
    (line,) = (line for line in log.report().splitlines() if line.startswith("FAILED: "))
    assert line.endswith("node2, node3")


@pytest.mark.slow
def test_recomputes_with_supplied_plugin(log, code):
    status, output = log.add_sum().add_sum().finish().recompute("--code", code)
    assert status == 0, output
    assert "61.5" in output


@pytest.mark.slow
def test_recompute_rejects_signed_result_that_does_not_follow_from_totals(log, code):
    status, output = log.add_sum().add_sum().finish(RESULT.replace(b"61.5", b"71.5")).recompute("--code", code)
    assert status == 1
    assert "another result" in output


def test_recompute_imports_only_supplied_code_that_matches(log, code, tmp_path):
    assert str(code) in sys.path, "the module could be imported, like an installed one"
    log.add_sum().add_sum().finish()
    for options in ([], ["--code", tmp_path]):
        status, output = log.recompute(*options)
        assert (status, "--code" in output) == (1, True)
    (code / "audited_ages.py").write_text(PLUGIN + "\n")
    status, output = log.recompute("--code", code)
    assert (status, "task.code" in output) == (1, True)
    assert not (code / "audited_ages.imported").exists()
