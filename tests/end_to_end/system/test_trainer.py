"""Under the shipped units, the trainer has the data but no keys or network, and the node has the reverse.

These tests use one guest that allows no user namespaces, as the STIG for RHEL 8 requires.
"""
# ruff: noqa: F811 - imported fixtures

from tests.end_to_end.system.cluster import (
    APPROVED,
    CONFIGURATION,
    Cluster,
    report,
    show,
    train_single_node,
)
from tests.end_to_end.system.guests import Lab, until
from tests.end_to_end.system.trainer_helpers import (
    DATA,
    TASK_ERROR,
    TRAINER,
    TRAINER_STATE,
    HardenedGuest,
    site,  # noqa: F401 - a fixture
)

STUDY = """
name = "tabular"
privacy.exchange = "sealed"
privacy.trusted_sites = true

[rounds]
interval_s = 1.0

[task]
name = "tabular"
data = "table"

[task.options]
label = "repaid"
classes = ["no", "yes"]
numbers = ["income"]
"""
WITHOUT_MOUNTS = """
[Service]
InaccessiblePaths=
PrivateTmp=no
ProtectControlGroups=no
ProtectHome=no
ProtectKernelLogs=no
ProtectKernelModules=no
ProtectKernelTunables=no
ProtectProc=default
ProtectSystem=no
"""
"""Gives the trainer the host's file system, as systemd 239 does after a denied mount."""


def test_cnn_trains_without_user_namespaces(site: HardenedGuest) -> None:
    train_single_node(site, "--task cnn")
    assert show(site, "NRestarts") == show(site, "NRestarts", unit=TRAINER) == {"NRestarts": "0"}
    report("with user.max_user_namespaces = 0 both services start, and train the task cnn")


def test_site_trains_on_data_that_node_cannot_read(site: HardenedGuest) -> None:
    train_single_node(site, f"--data table:{DATA}", study=STUDY)
    assert "refused" in site.run(f"runuser -u p2pfl-node -- cat {DATA} 2>/dev/null || echo refused")
    # The directory is hidden in the node's mount namespace, even from root.
    assert site.run(f"ls -A /proc/{site.processes()[0]}/root{TRAINER_STATE}").strip() == ""
    report(f"{DATA}, mode 0600, trains the task tabular, and the node finds no such file")


def test_status_shows_a_trainer_without_its_mounts(site: HardenedGuest) -> None:
    def has_fault() -> bool:
        return "sandbox" in Cluster([site]).status(site)["fault_areas"]

    train_single_node(site, f"--data table:{DATA}", study=STUDY)
    assert not has_fault()

    drop_in = f"/etc/systemd/system/{TRAINER}.service.d/bare.conf"
    restart = f"systemctl daemon-reload; systemctl restart {TRAINER}"
    site.run(f"echo '{WITHOUT_MOUNTS}' >{drop_in}; {restart}")
    until(has_fault, "the fault", 60)
    report(site.run("p2pfl-node status || true"))

    site.run(f"rm {drop_in}; {restart}")
    until(lambda: not has_fault(), "the recovery", 60)


def test_study_trains_only_after_operator_approval(site: HardenedGuest) -> None:
    """The node claims that its site has approved the study, as a compromised one would (invariant 13)."""
    train_single_node(site, "--task ann")
    require_approval = 's/^accept = .*/accept = "ask"/; /^first = /d'
    site.run(f"sed -i '{require_approval}' {CONFIGURATION}; systemctl restart p2pfl-node")
    cluster = Cluster([site])

    def count_logged(text: str) -> int:
        return site.run(f"journalctl -q --no-pager -u {TRAINER}").count(text)

    refused, trained = "this site has not approved the study ann", "trained on"
    until(lambda: count_logged(refused), "the trainer refuses", 60)
    trainings = count_logged(trained)
    assert trainings
    refusals = count_logged(refused)
    site.run(f"systemctl restart {TRAINER}")  # one trainer logs the same refusal only once a minute
    until(lambda: count_logged(refused) > refusals, "the trainer refuses twice", 150)
    version = cluster.version(site)  # The node may have kept an update from before.

    for user in ("p2pfl-node", TRAINER):
        assert "Permission denied" in site.run(f"runuser -u {user} -- touch {APPROVED}/x 2>&1 || true")
    assert "only root may approve" in site.run("runuser -u p2pfl-node -- p2pfl-node study approve ann 2>&1 || true")
    for process in site.processes():
        # Not even as root.
        output = site.run(f"nsenter -t {process} -m touch {APPROVED}/x 2>&1 || true")
        assert "Read-only file system" in output, output

    assert count_logged(trained) == trainings
    site.run("p2pfl-node study approve ann")
    until(lambda: count_logged(trained) > trainings, "the trainer trains again", 90)
    cluster.wait_version(version + 1)
    report(
        "neither service can write an approval; without one the study does not train, and after study approve it does"
    )


def test_task_cannot_reach_network_or_read_keys(site: HardenedGuest, lab: Lab) -> None:
    train_single_node(site, "--task spy:make --task-folder /opt/tasks")
    assert site.can_connect("127.0.0.1", 7000), "the port must be reachable from outside the trainer"
    assert site.can_connect(lab.guests[0], 22)
    outcomes = site.run(f"cat {TRAINER_STATE}/probes/found").splitlines()
    assert len(outcomes) == 6
    assert "DONE" not in outcomes, outcomes
    report(
        f"a task that trains an LSTM in bfloat16 tried to reach three addresses and to read keys: {', '.join(outcomes)}"
    )


def test_trainer_watchdog_restart_does_not_restart_node(site: HardenedGuest) -> None:
    node, trainer = site.processes()
    site.run(f"kill -STOP {trainer}")
    until(lambda: site.processes()[1] not in {trainer, "0"}, "another trainer", 60)
    assert show(site, "Result", "NRestarts", unit=TRAINER)["NRestarts"] == "1"
    assert "Watchdog timeout" in site.run(f"journalctl -q --no-pager -u {TRAINER}")
    assert site.processes()[0] == node
    cluster = Cluster([site])
    cluster.wait_version(cluster.version(site) + 1)
    report("SIGSTOP of the trainer: its own watchdog ended it, the next one trains, and the node is the same process")


def test_restarting_node_restarts_trainer(site: HardenedGuest) -> None:
    # systemd propagates a restart to a running service, but not to one that is still starting.
    until(lambda: show(site, "ActiveState", unit=TRAINER)["ActiveState"] == "active", "the trainer runs", 60)
    before = site.processes()
    site.run("systemctl restart p2pfl-node")
    after = until(lambda: now if "0" not in (now := site.processes()) and now[1] != before[1] else None, "both", 60)
    assert after[0] != before[0]
    cluster = Cluster([site])
    cluster.wait_version(cluster.version(site) + 1)
    report("systemctl restart p2pfl-node restarted both, and rounds go on")


def test_failed_training_is_logged_by_node_in_one_line(site: HardenedGuest) -> None:
    site.run(f"touch {TRAINER_STATE}/fail")
    messages = until(
        lambda: [text for entry in Cluster([site]).journal(site) if TASK_ERROR in (text := str(entry["MESSAGE"]))],
        "the reason in the node's log",
        60,
    )
    assert not [text for text in messages if "\n" in text or "Traceback" in text]
    report(f"journalctl -u p2pfl-node: {messages[-1]}")


def test_stopping_node_stops_trainer(site: HardenedGuest) -> None:
    site.run("systemctl stop p2pfl-node")
    until(lambda: site.processes() == ("0", "0"), "both have ended", 30)
    assert show(site, "Result", unit=TRAINER) == {"Result": "success"}
