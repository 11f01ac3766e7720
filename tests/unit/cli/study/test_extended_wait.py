"""How ``status`` and ``study wait`` print a round's wait for advancing sites."""

from msgspec.structs import replace
from rich.console import Console

from appliance.cli.status import _render_details
from appliance.cli.study import wait as study_wait
from appliance.node.status.diagnostics import diagnose
from appliance.sdk.views.studies import ExtendedWaitView
from tests.end_to_end.browser.scenes import healthy

COMMAND = "p2pfl-node study end-wait s1"
TEXT = "The round has waited 12 min for node1 (40 %) and node2 (70 %), and waits at most 12 h more."


def waiting():
    wait = ExtendedWaitView({"node1": 40, "node2": 70}, 720.0, 43200.0, TEXT, f"To end the wait: {COMMAND}", COMMAND)
    status = healthy()
    view = replace(status.studies[0], left_s=600.0, extended_wait=wait)
    return diagnose(replace(status, studies=[view]))


def test_status_ends_the_line_after_the_command(capsys):
    Console(width=1000).print(_render_details(waiting(), brief=True))
    assert any(line.rstrip().endswith(COMMAND) for line in capsys.readouterr().out.splitlines())


def test_study_wait_wraps_the_text_but_not_the_command():
    status = waiting()
    lines = [line for _, notice in study_wait._notices(status, status.studies[0]) for line in notice]
    assert max(map(len, lines)) <= 80
    assert any(line.endswith(COMMAND) for line in lines)
