"""The node as a daemon: systemd notifications, signals and idle CPU usage."""

import os
import signal
import subprocess
from pathlib import Path

from appliance.protocol.settings import Machine, Rounds
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import NodeProcess, cli, plan
from tests.end_to_end.process.systemd import Systemd
from tests.end_to_end.process.waiting import pass_time, until

WATCHDOG_S = 0.6
"""So short that the pings always overflow the socket's queue unless it is read all the time."""


def test_daemon_notifies_systemd_reloads_and_stops_on_signal(make_cluster: MakeCluster, systemd: Systemd) -> None:
    """sd_notify(3): READY once it serves, STATUS as it changes, WATCHDOG repeatedly, STOPPING at the end."""
    cluster = make_cluster(plan(1, rounds=Rounds(interval_s=3600.0, deadline_s=20.0)))
    node = cluster["node0"]
    node.start({"NOTIFY_SOCKET": str(systemd.path), "WATCHDOG_USEC": str(int(WATCHDOG_S * 1e6))})
    until(lambda: "READY=1" in systemd.poll(), "READY=1", within_s=60)
    assert node.status() is not None, "READY was sent before the API was serving"
    assert systemd.received[0] == "READY=1"
    until(lambda: cluster.latest_version() >= 1, "version 1", within_s=60)
    until(lambda: any(line.startswith("STATUS=leader of term 1, round ") for line in systemd.poll()), "STATUS")
    pings = systemd.poll().count("WATCHDOG=1")
    # Their interval depends on the machine's load, so tests/simulated/virtual/test_watchdog.py checks it.
    until(lambda: systemd.poll().count("WATCHDOG=1") >= pings + 3, "three pings")

    _check_idle_cpu(node)
    _check_reload(node)
    node.signal(signal.SIGINT)
    assert node.wait_exit() == 0
    assert "SIGINT: stopping" in node.log()
    assert "STOPPING=1" in systemd.poll()
    assert {line.partition("=")[0] for line in systemd.received} == {"READY", "STATUS", "WATCHDOG", "STOPPING"}
    assert "Traceback" not in node.log()


def _check_idle_cpu(node: NodeProcess) -> None:
    """Check that no thread busy-waits: between rounds, only heartbeats and ticks use the CPU."""
    until(lambda: (status := node.status()) and status.reply_keys_ready >= 4, "the key pool is full")
    watched_s = 3.0
    before = _ticks(node)
    pass_time(watched_s)
    used_s = (_ticks(node) - before) / os.sysconf("SC_CLK_TCK")
    assert used_s < 0.1 * watched_s, f"{used_s} s of CPU in {watched_s} s"


def _check_reload(node: NodeProcess) -> None:
    """Check reloading by command and by SIGHUP. An invalid file changes nothing."""
    node.reconfigure(trainer=Machine(hours=("Sat 00:00-24:00",)))
    command = cli("reload", "--config", node.config_path)
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert (result.returncode, result.stdout) == (0, "trainer.hours: none -> Sat 00:00-24:00\n"), result.stderr
    good = node.config_path.read_text()
    node.config_path.write_text(good.replace("[trainer]", "[trainer]\nthread = 1"))
    node.signal(signal.SIGHUP)
    until(lambda: "keeping the current configuration" in node.log(), "SIGHUP is handled and the file rejected")
    node.config_path.write_text(good)


def _ticks(node: NodeProcess) -> int:
    """Return the CPU time that a node has used, in clock ticks."""
    # After the name in parentheses, which may hold anything; utime and stime are fields 14 and 15 (proc(5)).
    fields = Path(f"/proc/{node.pid}/stat").read_text().rpartition(") ")[2].split()
    return int(fields[11]) + int(fields[12])
