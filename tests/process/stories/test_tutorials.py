"""The tutorials work as written."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.ports import free_ports
from tests.process.waiting import until

ROOT = Path(__file__).parents[3]


def _run_page(page: str, folder: Path, within_s: float = 110) -> str:
    """Run all shell blocks of a page in order, in an empty directory, and return their output.

    Only the ports are changed, because the defaults may be in use.
    """
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    script = "\n".join(re.findall(r"^```sh\n(.*?)^```", text, re.MULTILINE | re.DOTALL))
    assert "p2pfl-node init" in script
    script = script.replace("p2pfl-node init", f"p2pfl-node init --base-port {free_ports(50)}")
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    # Into a file: the nodes that it starts outlive the shell, and would keep a pipe open.
    output = folder / "output"
    with output.open("wb") as file:
        shell = subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=folder,
            env=environment,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        shell.wait(timeout=within_s)
    finally:
        _stop_process_group(shell)
    printed = output.read_text(encoding="utf-8")
    assert shell.returncode == 0, printed
    return printed


def _stop_process_group(shell: "subprocess.Popen[bytes]") -> None:
    """Stop everything the shell started. SIGTERM comes first, so ``run --all`` stops its nodes outside the group."""
    try:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGTERM)
        shell.wait()
        until(lambda: not _is_group_alive(shell.pid), "the cluster to end", within_s=20)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)


def _is_group_alive(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


def test_tabular_tutorial_runs_as_written(tmp_path: Path) -> None:
    """The output matches the page, because the data and all seeds are fixed."""
    printed = [
        line.rstrip() for line in _run_page("task-tabular.md", tmp_path).replace(f"{tmp_path}/", "").splitlines()
    ]
    text = (ROOT / "docs" / "task-tabular.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    documented = [content.splitlines() for language, content in blocks if not language]
    for line in (line for block in documented[:2] for line in block if "%" not in line):
        assert line in printed, printed
    accuracy = re.findall(r"loans +6 +Accuracy: (\S+) % +finished: it has trained 5 rounds", "\n".join(printed))
    assert float(accuracy[-1]) > 85, printed
    assert documented[2][-3] in printed  # the header of the prediction file


def test_custom_task_tutorial_runs_as_written(tmp_path: Path) -> None:
    printed = _run_page("task-own.md", tmp_path, within_s=220)
    for study in ("my-task", "tuned", "own-loop"):
        accuracy = re.findall(
            rf"^{study} +\d+ +Accuracy: (\S+) % +finished: it has trained 3 rounds", printed, re.MULTILINE
        )
        assert accuracy, printed
        assert float(accuracy[-1]) > 60, printed
    assert "\n         probability of the answer 0." in printed


def test_studies_page_runs_as_written(tmp_path: Path) -> None:
    printed = _run_page("studies.md", tmp_path, within_s=220)
    for text in (
        "this site can run the study digits",
        "started the study digits; it is waiting for approvals: it has 1 of 3",
        "missing here  nothing",
        "this site does not participate in digits",
        "the study digits is finished",
        "started the study exam",
    ):
        assert text in printed
    assert re.search(r"^slower +6 .* finished: it has trained 5 rounds", printed, re.MULTILINE), printed
    assert set(re.findall(r"^ +6 +(node\d) .* %", printed, re.MULTILINE)) == {"node0", "node1", "node2"}, printed
