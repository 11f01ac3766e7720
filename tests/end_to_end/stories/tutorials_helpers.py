"""What ``test_tutorials.py`` shares with other tests."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.code_blocks import find_missing_lines, join_continuations
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports

ROOT = Path(__file__).parents[3]


def _blocks(page: str, language: str = "sh") -> list[str]:
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    found = re.findall(r"^```([^\n]*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    selected = [content for each, content in found if each == language]
    if language == "sh":
        return [join_continuations(commands) for commands in selected]
    return selected


def _run_page(page: str, folder: Path, within_s: float = 110) -> str:
    return _run_script("\n".join(_blocks(page)), folder, within_s)


def _run_script(script: str, folder: Path, within_s: float = 110) -> str:
    """Run shell commands in an empty directory, and return their output.

    Only the ports are changed, because the defaults may be in use.
    """
    assert "p2pfl-node init" in script or "port=7100" in script
    port = free_ports(50)
    script = script.replace("p2pfl-node init", f"p2pfl-node init --base-port {port}")
    script = script.replace("port=7100", f"port={port}")
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    # Into a file: the nodes that it starts outlive the shell, and would keep a pipe open.
    output = folder / "output"
    with output.open("wb") as file:
        shell = subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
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


def _missing_output(page: str, printed: str) -> list[str]:
    """Return the lines of a page's sample output that were not printed, apart from numbers and spacing."""
    return find_missing_lines("".join(_blocks(page, "")), printed)
