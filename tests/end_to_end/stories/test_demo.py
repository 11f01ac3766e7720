"""The demo can be interrupted and operated, and leaves no process behind. test_install.py runs it to its end."""

import http.client
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import sync_playwright

from tests.end_to_end.browser.conftest import CHROMIUM
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.demo_helpers import find_processes

DEMO = [sys.executable, "-m", "appliance.cli.main", "demo", "--nodes", "3"]
COMMAND = [*DEMO, "--rounds", "5", "--keep"]


@pytest.mark.release
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_stops_all_nodes(tmp_path: Path, number: signal.Signals) -> None:
    folder = tmp_path / "kept"
    with subprocess.Popen([*COMMAND, str(folder)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as demo:
        try:
            until(lambda: len(find_processes(folder)) >= 4, "three nodes and their trainer", within_s=60)
            os.kill(demo.pid, number)
            _, errors = demo.communicate(timeout=30)
        finally:
            demo.kill()
    assert demo.returncode == 130
    assert "interrupted" in errors
    assert "Traceback" not in errors
    until(lambda: not find_processes(folder), "all processes exit", within_s=2)


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """The console address of ``demo --stay``. On Ctrl-C the demo must exit promptly and leave no process."""
    folder = tmp_path / "kept"
    command = [*DEMO, "--stay", "--keep", str(folder)]
    environment = {name: value for name, value in os.environ.items() if name not in {"DISPLAY", "WAYLAND_DISPLAY"}}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as demo:
        try:
            assert demo.stdout is not None
            matches = (re.search(r"http://(\S+)", line) for line in demo.stdout)
            yield next(match[1] for match in matches if match)
            demo.send_signal(signal.SIGINT)
            rest, _ = demo.communicate(timeout=10)
            assert rest.endswith("All nodes have stopped.\n")
        finally:
            demo.kill()
            try:
                until(lambda: not find_processes(folder), "all processes exit", within_s=2)
            finally:
                for process in find_processes(folder):
                    os.kill(process, signal.SIGKILL)
    assert demo.returncode == 0


def http_request(address: str, method: str, path: str) -> tuple[int, str]:
    """Return the response's status and body."""
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def status_with_leader(address: str) -> dict[str, Any] | None:
    """Return the status once it names a leader."""
    status: dict[str, Any] = json.loads(http_request(address, "GET", "/v1/status")[1])
    return status if status["leader"] else None


def status_after_full_round(address: str, after: int = 0) -> dict[str, Any] | None:
    """Return the status once the latest model has updates from all nodes and is from a round after ``after``."""
    code, text = http_request(address, "GET", "/v1/lineage")
    newest = json.loads(text)[-1:] if code == 200 else []
    is_full = bool(newest) and newest[0]["updates"] == 3 and newest[0]["round"] > after
    return status_with_leader(address) if is_full else None


@pytest.mark.release
def test_demo_kill_endpoint_fails_over_and_training_continues(address: str) -> None:
    before = until(lambda: status_after_full_round(address), "a round with all nodes", within_s=60)
    code, text = http_request(address, "POST", "/demo/kill")
    assert code == 200, text
    after = until(lambda: status_with_leader(address), "a surviving node reports a leader", within_s=5)
    assert after["leader"] != before["leader"]
    assert text.startswith(f"{after['leader']} took over ")
    code, text = http_request(address, "POST", "/demo/kill")
    assert code == 409
    assert text.startswith(f"{after['leader']} was not killed: 2 of 3 nodes")
    # The demo restarts the killed node automatically.
    until(lambda: status_after_full_round(address, before["round"]), "all three nodes in a round again", within_s=90)


@pytest.mark.release
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium on the PATH")
@pytest.mark.alone
def test_demo_console_shows_new_leader_within_two_seconds_of_click(address: str) -> None:
    leader = until(lambda: status_after_full_round(address), "a round with all nodes", within_s=60)["leader"]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        page = browser.new_page()
        page.goto(f"http://{address}/")
        page.get_by_role("heading", name=f"{leader} is the leader.").wait_for()
        page.get_by_role("button", name="Kill the leader").click()
        clicked_at = time.monotonic()
        others = re.compile(f"node[^{leader[-1]}] is the leader")
        page.get_by_role("heading", name=others).wait_for(timeout=10_000)
        assert time.monotonic() - clicked_at < 2
        page.get_by_text(re.compile(rf"took over \d\.\d\d s after {leader} was killed")).wait_for(timeout=5000)
        page.get_by_role("button", name=f"Restart {leader}").click()
        page.get_by_role("heading", name=f"{leader} is down").wait_for(state="detached", timeout=60_000)
        browser.close()
