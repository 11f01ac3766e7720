"""Clusters that the playbooks provision on new machines with other settings: another port, and the paper's design."""

import functools
import json
from pathlib import Path

import pytest

from tests.end_to_end.system.cluster import CONFIGURATION, PKI, STATE, Cluster, report, show
from tests.end_to_end.system.control import PLAYBOOKS, Control
from tests.end_to_end.system.guests import CONTROL, Guest, Lab, sh, until
from tests.end_to_end.system.repository import INSTALL_RHEL_STUB

PORT = 7200
PAPER_ROUNDS_TIMEOUT_S = 240.0
DROP_INS = "/etc/systemd/system/p2pfl-node.service.d"
DATA = """
mkdir -p /srv/data/{images/cat,images/dog,files/lost+found,mnist/MNIST/raw}
cd /srv/data
touch table.csv images/{cat,dog}/1.png files/1.bin mnist/MNIST/raw/{train,t10k}-{images-idx3,labels-idx1}-ubyte
chmod -R a+rX .
chmod 0700 files/lost+found
install -m 0644 table.csv /home/table.csv
install -m 0644 table.csv /var/tmp/table.csv
"""
DATASETS = {
    "table": {"source": "table", "path": "/srv/data/table.csv"},
    "images": {"source": "images", "path": "/srv/data/images"},
    "files": {"path": "/srv/data/files"},
    "mnist": {"source": "mnist", "path": "/srv/data/mnist"},
}


@pytest.fixture(scope="class")
def machines(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> tuple[Control, Cluster]:
    """Four bare guests."""
    return _bare_machines(lab, 4, tmp_path_factory.mktemp("control"))


def _bare_machines(lab: Lab, count: int, folder: Path) -> tuple[Control, Cluster]:
    """Replace the guests of the earlier tests."""
    lab.down()
    guests = lab.guests[:count]
    for guest in guests:
        guest.replace()
        guest.run(INSTALL_RHEL_STUB)
    return Control(guests, folder), Cluster(guests)


def _refusal(control: Control, playbook: str, **variables: str) -> str:
    refused = control.play_failing(playbook, **variables)
    assert refused.changed == 0, refused.output
    return " ".join(refused.output.split())


class TestAnotherPort:
    def test_cluster_trains_and_adds_a_node(self, machines: tuple[Control, Cluster]) -> None:
        control, cluster = machines
        first, *_, joiner = cluster.guests
        control.variables["p2pfl_node_mesh_port"] = PORT
        control.hosts[joiner.name]["p2pfl_node_join"] = True
        first.run(DATA)
        control.hosts[first.name]["p2pfl_node_data"] |= DATASETS

        result = control.play("add_node.yml")
        assert "Open the data in the trainer's sandbox" in result.output
        assert f"{joiner.address}  port {PORT}  votes" in first.run("p2pfl-node member list")
        cluster.wait_version(max(cluster.version(first), 0) + 1)
        assert first.can_connect(joiner, PORT)
        assert not first.can_connect(joiner, 7000)
        report(f"add_node.yml provisions three founders and a fourth node on port {PORT}: {result.seconds:.1f} s")

    def test_site_playbook_fails_for_data_that_trainer_cannot_open(self, machines: tuple[Control, Cluster]) -> None:
        control, cluster = machines
        first = cluster.guests[0]
        first.run(f"cp -p {CONFIGURATION} /root/node.toml")
        first.run("cd /srv/data; chmod 0600 table.csv images/dog/1.png files/1.bin mnist/MNIST/raw/t10k-labels*")
        control.hosts[first.name]["p2pfl_node_data"] |= {
            "home": {"source": "table", "path": "/home/table.csv"},
            "temporary": {"source": "table", "path": "/var/tmp/table.csv"},  # noqa: S108 - in the guest
        }
        refused = control.play_failing("site.yml")
        first.run(f"cp -p /root/node.toml {CONFIGURATION}; chmod -R a+rX /srv/data")

        output = " ".join(refused.output.split())
        for text in (*(f"data.{name}: the trainer" for name in DATASETS), "ProtectHome= hides", "PrivateTmp= hides"):
            assert text in output, refused.output

    def test_node_starts_by_itself_once_its_address_exists(self, machines: tuple[Control, Cluster]) -> None:
        _, cluster = machines
        guest = cluster.guests[1]
        guest.run(f"mkdir -p {DROP_INS}; printf '[Service]\\nRestartSec=0.1\\n' >{DROP_INS}/soon.conf")
        guest.run("systemctl daemon-reload; systemctl stop p2pfl-node")
        sh("ip", "-n", guest.name, "address", "delete", f"{guest.address}/24", "dev", "eth0")
        guest.run("systemctl start --no-block p2pfl-node")
        until(lambda: int(show(guest, "NRestarts")["NRestarts"]) > 11, "more than ten starts", 180)
        assert cluster.status(guest) is None

        sh("ip", "-n", guest.name, "address", "add", f"{guest.address}/24", "dev", "eth0")
        sh("ip", "-n", guest.name, "route", "add", "default", "via", CONTROL)
        cluster.wait_leader()
        cluster.wait_version(cluster.version(cluster.guests[0]) + 1)
        report(f"{guest.name} joined by itself after {show(guest, 'NRestarts')['NRestarts']} restarts")
        guest.run(f"rm -r {DROP_INS}; systemctl daemon-reload")

    def test_wrong_configuration_shows_in_status_and_journal(self, machines: tuple[Control, Cluster]) -> None:
        guest = machines[1].guests[1]
        guest.run(f"printf '[logging]\\nlevell = 1\\n' >>{CONFIGURATION}; systemctl restart --no-block p2pfl-node")
        report(until(lambda: _failed_status(guest), "the error in systemctl status", 60))
        assert "levell" in guest.run("journalctl -q --no-pager -u p2pfl-node")


def _failed_status(guest: Guest) -> str:
    status = guest.run("systemctl status --no-pager --full p2pfl-node || true")
    return status if "Result: exit-code" in status and "levell" in status else ""


@pytest.fixture(scope="class")
def paper_machines(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> tuple[Control, Cluster]:
    """Five bare guests, which take the places of the hosts in inventory.paper."""
    lab.guests[4].binds = []  # its small disk has the state of an earlier cluster
    control, cluster = _bare_machines(lab, 5, tmp_path_factory.mktemp("control"))
    control.use_example(PLAYBOOKS / "inventory.paper")
    return control, cluster


def _weight_shapes(cluster: Cluster, guest: Guest) -> list[list[int]]:
    """Return the shapes of the weight matrices in the node's latest model, from its safetensors header."""
    digest = cluster.lineage(guest)[-1].removeprefix("sha256:")
    file = f"{STATE}/models/{digest}.safetensors"
    until(lambda: guest.run(f"ls {file} 2>/dev/null || true"), f"{guest.name} stores the model", 60)
    header = json.loads(guest.run(f"tail -c +9 {file} | head -c $(($(od -An -tu8 -N8 {file})))"))
    return [header[f"{layer}.weight"]["shape"] for layer in ("hidden1", "hidden2", "output")]


class TestRaftos:
    def test_paper_inventory_gives_a_cluster_that_trains(self, paper_machines: tuple[Control, Cluster]) -> None:
        control, cluster = paper_machines
        result = control.play("site.yml")
        cluster.wait_version(2, within_s=PAPER_ROUNDS_TIMEOUT_S)

        secret = control.data_dir / "ca/raftos.secret"
        assert (secret.stat().st_size, secret.stat().st_mode & 0o777) == (32, 0o600)
        for guest in cluster.guests:
            assert guest.run(f"stat -c '%a %U' {PKI}/raftos.secret").strip() == "600 p2pfl-node"
            assert guest.run("firewall-cmd --list-rich-rules").count('port="7001" protocol="udp"') == 4
            guest.run(f"test -d {STATE}/raftos")
        report(f"site.yml with inventory.paper: {result.seconds:.1f} s")

    def test_nodes_run_the_papers_design(self, paper_machines: tuple[Control, Cluster]) -> None:
        _, cluster = paper_machines
        for guest in cluster.guests:
            assert until(functools.partial(cluster.status, guest), "a status", 60)["engine"] == "raftos"
            (listed,) = json.loads(guest.run("p2pfl-node study list --json"))
            assert listed["study"]["privacy"]["exchange"] == "sealed"
            assert listed["study"]["delivery"]["mode"] == "broadcast"
            assert _weight_shapes(cluster, guest) == [[128, 784], [2096, 128], [10, 2096]]

        def leader_period_s() -> float | None:
            statuses = filter(None, map(cluster.status, cluster.guests))
            return max((status["period_left_s"] or 0 for status in statuses), default=None)

        assert until(leader_period_s, "a leader with a limited period", 60) <= 86_400
        initial, trained, *_ = json.loads(cluster.guests[0].get("/v1/lineage"))
        assert trained["metrics"]["loss"] < initial["metrics"]["loss"]

    def test_playbooks_refuse_another_engine_and_other_members(self, paper_machines: tuple[Control, Cluster]) -> None:
        control, _ = paper_machines
        assert "cannot change its engine" in _refusal(control, "site.yml", p2pfl_node_engine="p2pfl")
        assert "cannot add or remove" in _refusal(control, "add_node.yml")
        control.variables["p2pfl_node_engine"] = "p2pfl"  # the default, so that only the settings name raftos
        control.settings["consensus"] = {"engine": "raftos"}
        assert "cannot add or remove" in _refusal(control, "remove_node.yml", p2pfl_node_gone="node4")

    def test_training_continues_after_a_killed_leader(self, paper_machines: tuple[Control, Cluster]) -> None:
        _, cluster = paper_machines
        leader, term = cluster.wait_leader()
        rest = cluster.others(leader)
        leader.power_off()
        successor, new_term = cluster.wait_new_leader(rest, term)
        version = cluster.version(successor)
        cluster.wait_version(version + 2, rest, within_s=PAPER_ROUNDS_TIMEOUT_S)

        leader.boot()
        leader.wait_up()
        cluster.wait_version(version + 3, within_s=PAPER_ROUNDS_TIMEOUT_S)
        report(f"{successor.name} leads term {new_term}, and all have the same {cluster.check_lineages()} models")
