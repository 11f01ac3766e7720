"""Fault injection on the provisioned cluster: crashes, power loss, partitions, a full disk and clock jumps."""

import time
from collections.abc import Iterator

import pytest

from tests.end_to_end.system.cluster import STATE, Cluster, report, show
from tests.end_to_end.system.control import STUDY
from tests.end_to_end.system.guests import Guest, Lab, until


@pytest.fixture(scope="module", autouse=True)
def _a_round_each_second(cluster: Cluster) -> Iterator[None]:
    """Switch to a study with one round per second, so that these tests wait less. Any node accepts the commands."""
    quick = STUDY.replace('"digits"', '"quick"', 1).replace("interval_s = 5.0", "interval_s = 1.0")
    cluster.guests[1].run(f"""
p2pfl-node study pause digits
cat >/root/quick.toml <<'END'
{quick}
END
p2pfl-node study start /root/quick.toml
""")
    cluster.wait_study("quick")
    yield
    cluster.guests[2].run("p2pfl-node study stop quick; p2pfl-node study resume digits")
    cluster.wait_study("digits")


@pytest.mark.smoke
def test_killed_leader_is_replaced_and_restarted(cluster: Cluster) -> None:
    leader, term = cluster.wait_leader()
    version, rest = cluster.version(leader), cluster.others(leader)
    begin = time.monotonic()
    leader.run("systemctl kill --signal KILL p2pfl-node")
    successor, new_term = cluster.wait_new_leader(rest, term)
    elected = time.monotonic() - begin
    cluster.wait_version(version + 2, rest)
    report(
        f"{leader.name} killed: {successor.name} leads term {new_term} as seen {elected:.1f} s later from outside, and "
        f"two more models are committed after {time.monotonic() - begin:.1f} s"
    )
    until(lambda: show(leader, "ActiveState")["ActiveState"] == "active", "systemd starts it again", 60)
    cluster.wait_version(version + 3)
    cluster.check_lineages()


def test_node_catches_up_after_power_loss(cluster: Cluster) -> None:
    victim, _ = cluster.wait_leader()
    victim = next(guest for guest in (victim, *cluster.guests) if not guest.binds)
    rest, version = cluster.others(victim), cluster.version(victim)
    victim.power_off()
    cluster.wait_version(version + 2, rest)
    victim.boot()
    victim.wait_up()
    cluster.wait_version(version + 3)
    report(f"{victim.name} lost power, the others continued, and it has all {cluster.check_lineages()} models")


def test_partitioned_leader_is_replaced_and_catches_up(lab: Lab, cluster: Cluster) -> None:
    leader, term = cluster.wait_leader()
    rest = cluster.others(leader)
    lab.partition([leader], rest)
    successor, new_term = cluster.wait_new_leader(rest, term)
    version = cluster.version(successor)
    cluster.wait_version(version + 2, rest)
    behind = cluster.version(leader)
    assert behind < version + 2, "the isolated node must not commit"
    lab.heal()
    cluster.wait_version(version + 3)
    length = cluster.check_lineages()
    report(
        f"four continued under {successor.name} (term {new_term}), {leader.name} stayed at version {behind}; healed: "
        f"{length} models, the same on all"
    )


def test_two_three_partition_has_no_leader_until_healed(lab: Lab, cluster: Cluster) -> None:
    """The quorum is four of five, because one node may be Byzantine."""
    leader, _ = cluster.wait_leader()
    two = [leader, cluster.others(leader)[0]]
    lab.partition(two, cluster.others(*two))
    until(
        lambda: not any((cluster.status(guest) or {"leader": "unknown"})["leader"] for guest in cluster.guests),
        "no node has a leader",
        60,
    )
    version = max(map(cluster.version, cluster.guests))
    lab.heal()
    cluster.wait_version(version + 2)
    report(f"two partitioned from three: no leader; healed: {cluster.check_lineages()} models, the same on all")


def test_node_recovers_from_full_disk_without_restart(lab: Lab, cluster: Cluster) -> None:
    guest = lab.guests[4]
    # As the kernel's root, since the last blocks of a file system are root's.
    guest.run(f"dd if=/dev/zero of={STATE}/filler bs=64k 2>/dev/null || true")
    text = until(lambda: _status_text(guest, "disk is full"), "the status reports the full disk", 60)
    begin = cluster.version(cluster.others(guest)[0])
    cluster.wait_version(begin + 2, cluster.others(guest))
    restarts = show(guest, "NRestarts")["NRestarts"]
    assert show(guest, "ActiveState", "SubState") == {"ActiveState": "active", "SubState": "running"}
    report(f"systemctl status of {guest.name}: {text[:150]}")
    guest.run(f"rm {STATE}/filler")
    until(lambda: not _status_text(guest, "disk is full"), "the fault clears", 90)
    cluster.wait_version(cluster.version(cluster.others(guest)[0]) + 1)
    journal = "\n".join(entry["MESSAGE"] for entry in cluster.journal(guest)[-60:])
    assert show(guest, "NRestarts")["NRestarts"] == restarts, f"systemd restarted the node:\n{journal}"
    cluster.check_lineages()


def _status_text(guest: Guest, part: str) -> str:
    text = show(guest, "StatusText")["StatusText"]
    return text if part in text else ""


def test_watchdog_restarts_stopped_node(cluster: Cluster) -> None:
    guest = cluster.guests[1]
    before = int(show(guest, "NRestarts")["NRestarts"])
    begin = time.monotonic()
    guest.run("kill -STOP $(systemctl show -p MainPID --value p2pfl-node)")
    until(lambda: int(show(guest, "NRestarts")["NRestarts"]) > before, "a restart", 90)
    timeouts = guest.run("journalctl -q -u p2pfl-node --no-pager | grep -c 'Watchdog timeout' || true")
    assert int(timeouts) >= 1
    report(
        f"stopped by SIGSTOP: systemd's watchdog ended it, and it started again {time.monotonic() - begin:.1f} s later"
    )
    cluster.wait_leader()


CLOCK = """
[Service]
Environment=LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1
Environment=FAKETIME_TIMESTAMP_FILE=/etc/p2pfl-node/clock FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1
"""


def test_one_day_clock_jump_causes_no_election_or_restart(cluster: Cluster) -> None:
    """A guest can't set its clock, so libfaketime shifts it for the service only."""
    guest = cluster.guests[0]
    folder = "/etc/systemd/system/p2pfl-node.service.d"
    guest.run(f"mkdir -p {folder}; cat >{folder}/clock.conf <<'END'\n{CLOCK}\nEND\necho +0 >/etc/p2pfl-node/clock")
    guest.run("systemctl daemon-reload; systemctl restart p2pfl-node")
    leader, term = cluster.wait_leader()
    version, before = cluster.version(guest), _days_left(cluster, guest)
    guest.run("echo +1d >/etc/p2pfl-node/clock")
    after = until(lambda: (days := _days_left(cluster, guest)) < before - 0.9 and days, "another time in it", 20)
    cluster.wait_version(version + 5)
    assert cluster.wait_leader() == (leader, term), "the leader and the term must not change"
    assert show(guest, "NRestarts")["NRestarts"] == "0", "the manual restart reset the count to 0"
    report(
        f"{guest.name} is a day ahead ({before} and then {after} days left of its certificate); {leader.name} still "
        f"leads term {term}, and five more models are committed"
    )
    guest.run(f"rm -r {folder}; systemctl daemon-reload; systemctl restart p2pfl-node")
    cluster.wait_leader()


def _days_left(cluster: Cluster, guest: Guest) -> float:
    state = cluster.status(guest)
    return float("inf") if state is None else float(state["certificate"]["expires_in_days"])
