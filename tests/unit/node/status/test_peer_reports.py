"""Node reports: every field is validated, and a report affects only the view of its sender."""

import math
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import RemoteError
from appliance.common.ids import Monotonic
from appliance.node.status.peer_reports import REPORT_INTERVAL_S, PeerReports, is_service
from appliance.protocol.messages import NodeReport, decode_mesh, encode
from appliance.protocol.settings import Member
from appliance.sdk.views.members import MembersView
from appliance.site.client import INSTALLED_STATE_DIR

NOW = datetime(2026, 5, 4, 12, tzinfo=UTC)
MEMBERS = MembersView({"a": Member("10.0.0.1"), "b": Member("fd00::2", 443)}, {"c": Member("10.0.0.3")})


def report(**changes: object) -> NodeReport:
    """Return the report of a node whose clock is correct."""
    default = NodeReport("bank", "0.2.0", at=NOW.timestamp(), certificate_ends=(NOW + timedelta(days=30)).timestamp())
    return msgspec.structs.replace(default, **changes)


def test_views_combine_addresses_and_reports() -> None:
    reports = PeerReports()
    reports.on_report("b", report(version="0.1.9", disk_free=5, disk_total=9), NOW)
    views = reports.views("a", report(), MEMBERS)
    assert {name: (view.address, view.version) for name, view in views.items()} == {
        "a": ("10.0.0.1:7000", "0.2.0"),
        "b": ("[fd00::2]:443", "0.1.9"),
        "c": ("10.0.0.3:7000", None),
    }
    assert (views["b"].certificate_expires_in_days, views["a"].disk) == (30.0, None)


def test_single_delayed_report_is_not_clock_skew() -> None:
    reports = PeerReports()
    for delay_s in (0, 300):
        reports.on_report("b", report(), NOW + timedelta(seconds=delay_s))
        assert reports.views("a", report(), MEMBERS)["b"].clock_ahead_s == 0.0
    reports.on_report("b", report(), NOW + timedelta(seconds=300))
    assert reports.views("a", report(), MEMBERS)["b"].clock_ahead_s == -300.0, "two late reports indicate skew"


def test_report_is_due_periodically_on_change_and_for_new_peer() -> None:
    reports, peers = PeerReports(), ("b", "c")

    def recipients(seconds: float, *came_up: str, **changes: object) -> tuple[str, ...]:
        return tuple(reports.due_recipients(report(**changes), peers, came_up, Monotonic(seconds)))

    assert recipients(0.0) == peers
    assert recipients(1.0) == ()
    assert recipients(2.0, "c") == ("c",)
    assert recipients(3.0, lacks="trainer") == peers
    assert recipients(4.0, lacks="trainer") == ()
    assert recipients(3.0 + REPORT_INTERVAL_S, lacks="trainer") == peers


def test_report_of_removed_peer_is_dropped() -> None:
    reports = PeerReports()
    reports.on_report("gone", report(), NOW)
    reports.due_recipients(report(), ["b"], [], Monotonic(0.0))
    assert "gone" not in reports.views("a", report(), MEMBERS)


@pytest.mark.parametrize(
    "changes",
    [
        {"at": math.nan},
        {"certificate_ends": math.inf},
        {"version": "1\n"},
        {"version": "1" * 41},
        {"cluster": "a\x1b[31m"},
        {"disk_free": -1},
        {"lacks": "sleep"},
    ],
)
def test_report_with_invalid_field_is_rejected(changes: dict[str, object]) -> None:
    assert decode_mesh(encode(report())) == report()
    with pytest.raises(RemoteError):
        decode_mesh(encode(report(**changes)))


def test_is_service_requires_systemd_and_installed_state_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    monkeypatch.setenv("INVOCATION_ID", "of the shell's session")
    assert not is_service(INSTALLED_STATE_DIR)
    monkeypatch.setenv("NOTIFY_SOCKET", "/run/systemd/notify")
    assert is_service(INSTALLED_STATE_DIR)
    assert not is_service(Path("/home/me/c/node0/state"))
