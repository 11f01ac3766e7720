"""The README and the tutorials work as written."""

import csv
import re
import shlex
import sys
import textwrap
from pathlib import Path

import pytest

from tests.end_to_end.stories import HIDDEN_LIBRARIES
from tests.end_to_end.stories.tutorials_helpers import (
    ROOT,
    _blocks,
    _missing_output,
    _run_script,
)

HIDE_LIBRARIES = f"PYTHONPATH+=:{shlex.quote(str(HIDDEN_LIBRARIES))}\n"


def _warnings(printed: str) -> list[str]:
    return re.findall(r"(?im)^.*(?:\bwarning\b|\bnote:|needs attention|\bfailed\b).*$", printed)


def _count_terminal_lines(printed: str) -> int:
    return sum(len(textwrap.wrap(line, width=80)) or 1 for line in printed.splitlines())


@pytest.mark.release
def test_first_project_leads_quietly_from_founding_into_the_second_year(tmp_path: Path) -> None:
    """The test confirms the fingerprint, and lowers the number of rounds."""
    page = "tutorials/first-project.md"
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    script = "".join(_blocks(page)).replace("p2pfl-node member join", "echo y | p2pfl-node member join")
    script = re.sub(r"(?m)^(p2pfl-node study start (\S+).*)", r"sed -i 's/^last = 100/last = 9/' \2\n\1", script)
    printed = _run_script(HIDE_LIBRARIES + script + "wait", tmp_path, within_s=470)

    assert _warnings(printed) == []
    assert _count_terminal_lines(printed) <= 300, printed
    assert _missing_output(page, printed) == [], printed
    assert re.search(r"(?m)^all +391$", printed), printed
    assert re.search(r"(?m)^Rows +123 of 542 +150 of 150$", printed), printed
    assert re.search(r"(?m)^Rows +148 of 148 +50 of 50$", printed), "every new patient must be evaluated"
    assert re.findall(r"(?m)^Rows +(\d+)$", printed) == ["123", "123", "160"], printed
    internal = re.findall(r"(?m)^AUROC +(\S+) \(", printed)[0]
    external = re.findall(r"(?m)^AUROC +- +(\S+) \(", printed)[0]
    assert float(internal) > float(external) > 0.55
    assert "long-beach" in (tmp_path / "demo/heart/report/report.html").read_text(encoding="utf-8")
    assert "max_heart_rate" in (tmp_path / "demo/heart/risk.txt").read_text(encoding="utf-8")


def test_readme_leads_from_a_script_to_its_export(tmp_path: Path) -> None:
    """The clone and ``make`` are replaced by links to this checkout and its venv."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    readme = "".join(_blocks("../README.md")).splitlines(keepends=True)
    commands = [line for line in readme if not line.startswith(("git clone ", "export PIP_", "make "))]
    # The README must put the program on the PATH itself. `wait` returns only if the nodes stop.
    printed = _run_script("".join(["PATH=/usr/bin:/bin\n", *commands, "kill %%\nwait"]), tmp_path, within_s=300)

    assert _warnings(printed) == []
    assert _missing_output("../README.md", printed) == [], printed
    alone = re.findall(r"(?m)^epoch 9: .* accuracy ([\d.]+)", printed)
    together = re.findall(r"(?m)^Accuracy +([\d.]+) %", printed)
    assert float(*alone) < 0.7, printed
    assert float(*together) > 90, printed
    assert (tmp_path / "demo/readme/digits.safetensors").exists()


@pytest.mark.release
@pytest.mark.timeout(400)
def test_script_tutorial_leads_from_training_alone_to_the_model_at_home(tmp_path: Path) -> None:
    page = "tutorials/pytorch-script.md"
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    printed = _run_script("".join(_blocks(page)) + "wait", tmp_path, within_s=380)

    assert _warnings(printed) == []
    assert _missing_output(page, printed) == [], printed
    slow, fast = map(float, re.findall(r"(?m)^train loss +([\d.]+)$", printed))
    assert fast < slow / 2
    assert float(*re.findall(r"accuracy at site a: ([\d.]+)%", printed)) > 90

    [excerpt] = _blocks(page, "python")
    source = (ROOT / "examples/plain_pytorch.py").read_text()
    assert "".join(excerpt.partition("...")[0].split()) in "".join(source.split())


@pytest.mark.release
def test_tabular_tutorial_leads_from_three_tables_to_predictions(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    script = "".join(_blocks("tutorials/tabular-data.md"))
    printed = _run_script(HIDE_LIBRARIES + script + "wait", tmp_path, within_s=300)

    assert _warnings(printed) == []
    lines = [line.rstrip() for line in printed.replace(f"{tmp_path}/demo/", "").splitlines()]
    inferred, predicted = _blocks("tutorials/tabular-data.md", "")
    assert [line for line in inferred.splitlines() if line not in lines] == [], printed
    assert {re.sub(r"[\d. ]+", "", line) for line in predicted.splitlines()} <= {
        re.sub(r"[\d. ]+", "", line) for line in lines
    }, printed
    with (tmp_path / "demo" / "predictions.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == 1500
    assert sum(row["repaid"] == row["repaid_predicted"] for row in rows) > 0.9 * len(rows)


@pytest.mark.release
def test_analysis_page_leads_from_three_tables_to_a_cox_table(tmp_path: Path) -> None:
    """The tests' environment has lifelines already. The page's other options run as a second study."""
    page = "tutorials/statistics.md"
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    [options] = _blocks(page, "toml")
    task = 'name = "by-age"\n[task]\nkind = "analysis"\nname = "statistics"\ndata = "table"\n'
    (tmp_path / "by-age.toml").write_text(f'{task}{options}[privacy]\nexchange = "sum"\n')
    script = "".join(_blocks(page)).replace("pip install lifelines\n", "")
    script = script.replace("kill %%", "p2pfl-node study start ../../by-age.toml --wait\nkill %%")
    printed = _run_script(script, tmp_path, within_s=220)

    assert _missing_output(page, printed) == [], printed
    with (tmp_path / "demo/statistics/paper/cox.csv").open() as file:
        assert [row["term"] for row in csv.DictReader(file)] == ["therapy=yes", "age", "nodes"]
    assert (tmp_path / "demo/statistics/paper/survival.pdf").exists()


@pytest.mark.release
@pytest.mark.timeout(400)
def test_custom_task_tutorial_runs_as_written(tmp_path: Path) -> None:
    """The test makes the page's edit, and lowers the number of rounds. It also checks the reference's LoRA template."""
    page = "tutorials/pytorch-task.md"
    [budget] = _blocks(page, "toml")
    lora_template = _blocks("reference/task-code.md")[0]
    script = "".join([*_blocks(page), "p2pfl-node study list\n", lora_template])
    edit = f"sed -i '/^\\[privacy]/a {budget.strip()}' private.toml\n"
    script = script.replace("p2pfl-node check private", f"{edit}p2pfl-node check private")
    script = re.sub(r"(?m)^(p2pfl-node study start (\S+).*)", r"sed -i 's/^last = 30/last = 3/' \2\n\1", script)
    printed = _run_script(script, tmp_path, within_s=380)

    assert _best_loss("cnn", printed) < 1, printed
    assert (tmp_path / "cnn.onnx").exists()
    assert '"kind": "private"' in (tmp_path / "private.safetensors.json").read_text(encoding="utf-8")
    assert "this site can run the study letters" in printed


def _best_loss(study: str, printed: str) -> float:
    losses = re.findall(rf"^{study} +\d+ +Loss: (\S+) +finished", printed, re.MULTILINE)
    assert losses, printed
    return float(losses[-1])


@pytest.mark.release
def test_script_template_trains_as_generated_and_after_an_edit(tmp_path: Path) -> None:
    script = """
    p2pfl-node init c --nodes 3
    export P2PFL_CONFIG=c/node0/node.toml
    p2pfl-node study new own --template script
    p2pfl-node check own.toml
    sed -i 's/^last = 30/last = 4/' own.toml
    echo '# edited' >>own_train.py
    p2pfl-node study new edited --from own.toml
    p2pfl-node run --all c --no-trainer 2>c/log &
    for node in c/node?; do P2PFL_SITE=$node/state/site/site.sock python own_train.py edited & done
    p2pfl-node study start edited.toml --wait
    p2pfl-node study list
    """
    assert _best_loss("edited", _run_script(script, tmp_path)) < 0.6
    assert "works only for the study" not in (tmp_path / "c" / "log").read_text(), "the trial must not delay the study"


@pytest.mark.release
def test_studies_page_runs_as_written(tmp_path: Path) -> None:
    """The guide to exports begins with a study of this page, which is exported before the last one starts."""
    *studies, evaluation = _blocks("guides/studies.md")
    export = _blocks("guides/prediction-and-export.md")[0]
    printed = _run_script("".join([*studies, export, evaluation]), tmp_path, within_s=220)
    assert (tmp_path / "slower.safetensors").exists()
    for text in (
        "this site can run the study digits",
        "started the study digits; it is waiting for approvals: it has 1 of 3",
        "Refused digits",
        "digits finished: ",
        "(the best of slower)",
        "started the study exam",
    ):
        assert text in printed
    assert re.search(r"missing here +nothing", printed)
    assert re.search(r"^slower finished: it has trained 5 rounds\nbest model: version \d", printed, re.MULTILINE), (
        printed
    )
    assert set(re.findall(r"^ +6 +(node\d) .* %", printed, re.MULTILINE)) == {"node0", "node1", "node2"}, printed
