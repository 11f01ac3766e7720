"""Provisioning five bare machines with the playbook, and checks of the result's operability and hardening."""

import re

import pytest

from tests.end_to_end.system.cluster import APPROVED, CONFIGURATION, PKI, STATE, Cluster, report, show
from tests.end_to_end.system.control import Control
from tests.end_to_end.system.guests import Guest, sh
from tests.end_to_end.system.repository import INSTALL_RHEL_STUB

MAX_EXPOSURE = {"p2pfl-node": 1.6, "p2pfl-trainer": 1.5}
"""The node's includes up to 0.2 for CAP_NET_BIND_SERVICE."""
OTHER_HOST = "192.0.2.1"
"""An unrelated host for which an operator has opened a port."""


def reported_leaders(output: str) -> dict[str, tuple[str, int]]:
    """Return the leader and term that each node reported. On a busy host, the first leader may not last."""
    matches = re.findall(r"ok: \[(\w+)\] => *\n +msg: (?:leader of|follower of (\w+) in) term (\d+),", output)
    return {name: (named_leader or name, int(term)) for name, named_leader, term in matches}


def test_playbooks_pass_ansible_lint(control: Control) -> None:
    report(f"ansible-lint: {control.lint()}")


@pytest.mark.smoke
def test_site_playbook_provisions_five_machines(control: Control, cluster: Cluster) -> None:
    for guest in cluster.guests:
        guest.run(INSTALL_RHEL_STUB)
    former, member = cluster.guests[:2]
    for address in (member.address, OTHER_HOST):  # as the playbook of release 0.1 left it, and an operator
        former.run(f"firewall-cmd --permanent --add-rich-rule='{_rule(address, 7001, 'udp')}'; firewall-cmd --reload")
    result = control.play("site.yml")
    reported = reported_leaders(result.output)
    assert reported.keys() == {guest.name for guest in cluster.guests}, "every node reports its leader"
    leader, term = cluster.wait_leader()
    leaders_by_term = cluster.leaders()
    assert leaders_by_term[term] == {leader.name}
    for name, (named_leader, named_term) in reported.items():
        assert leaders_by_term[named_term] == {named_leader}, (
            f"{name} named {named_leader} in term {named_term}, and the nodes remember {leaders_by_term}"
        )
    cluster.wait_version(2)
    report(f"site.yml, first run: {result.seconds:.1f} s, {result.changed} changes; leaders by term: {leaders_by_term}")
    for guest in cluster.guests:
        for unit, enabled in (("p2pfl-node", "enabled"), ("p2pfl-trainer", "static")):
            state = show(guest, "ActiveState", "NRestarts", "UnitFileState", unit=unit)
            assert state == {"ActiveState": "active", "NRestarts": "0", "UnitFileState": enabled}
    installed = int(cluster.guests[4].run("rpm -q --qf '%{INSTALLTIME}' p2pfl-node"))
    first = cluster.journal(leader, "P2PFL_ROUND=1")
    committed = next(int(entry["__REALTIME_TIMESTAMP"]) for entry in first if "version 1 by" in entry["MESSAGE"])
    report(
        f"from the package's installation on node5 to the first committed round: {committed / 1e6 - installed:.0f} s"
    )


def test_control_machine_without_ca_changes_nothing(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> None:
    before = [_settings(guest) for guest in cluster.guests]
    second = Control(cluster.guests, tmp_path_factory.mktemp("second-control"))
    refused = second.play_failing("site.yml")
    reported = " ".join(refused.output.split())
    assert reported.count("from the control machine that set up the cluster") == 1, refused.output
    assert refused.changed == 0, refused.output
    assert not second.data_dir.exists(), "no second CA may be created"
    assert [_settings(guest) for guest in cluster.guests] == before
    report(f"site.yml from a control machine without the CA: rejected after {refused.seconds:.1f} s")


def _settings(guest: Guest) -> str:
    return guest.run("find /etc/p2pfl-node -type f -exec sha256sum {} +; systemctl show -p MainPID p2pfl-node")


@pytest.mark.smoke
def test_installed_packages_are_signed_intact_and_have_correct_permissions(cluster: Cluster) -> None:
    guest = cluster.guests[0]
    sizes = guest.run("rpm -q --qf '%{NAME}: %{SIZE} bytes, ' p2pfl-node-core p2pfl-trainer")
    report(f"installed: {sizes} {guest.run('dnf --version | head -1').strip()}, {guest.run('rpm --version')}")
    changed = guest.run("rpm -V p2pfl-node-core p2pfl-trainer || true").splitlines()
    assert [line.split()[-1] for line in changed] == ["/etc/p2pfl-node/node.toml"], "only node.toml is not as packaged"
    assert guest.run("rpm -q --qf '%{SIGPGP:pgpsig}%{RSAHEADER:pgpsig}' p2pfl-node").count("RSA/SHA256") == 1
    assert "p2pfl-site" in guest.run("id p2pfl-trainer").split("groups=")[1]
    folders = f"{APPROVED} {PKI} {STATE} {STATE}/site /var/lib/p2pfl-trainer"
    assert guest.run(f"stat -c '%a %U:%G' {folders}").splitlines() == [
        "755 root:root",
        "700 p2pfl-node:p2pfl-node",
        "711 p2pfl-node:p2pfl-node",
        "2750 p2pfl-node:p2pfl-site",
        "700 p2pfl-trainer:p2pfl-trainer",
    ]


def test_packages_list_licences_of_bundled_software(cluster: Cluster) -> None:
    reported = cluster.guests[0].run("rpm -q --qf '%{LICENSE}\\n' p2pfl-node-core p2pfl-trainer")
    for licence in (
        "GPL-3.0-or-later WITH GCC-exception-3.1",
        "LGPL-2.1-or-later",
        "Intel-Simplified-Software-License",
    ):
        assert licence in reported, reported
    bundled = cluster.guests[0].run("rpm -q --provides p2pfl-node-core p2pfl-trainer")
    for package in ("torch", "torchvision", "pillow"):
        assert f"bundled(python3dist({package}))" in bundled
    core = cluster.guests[0].run("rpm -q --provides p2pfl-node-core")
    assert not re.search("torchvision|pillow", core), "their decoders would need many security updates"


def test_man_page_and_bash_completion_are_installed(cluster: Cluster) -> None:
    guest = cluster.guests[0]
    assert "study start FILE" in guest.run("zcat /usr/share/man/man1/p2pfl-node.1.gz")
    complete = "source /usr/share/bash-completion/completions/p2pfl-node; COMP_WORDS=(p2pfl-node stu) COMP_CWORD=1"
    assert guest.run(f"{complete}; _p2pfl_node; echo ${{COMPREPLY[*]}}").strip() == "study"


@pytest.mark.smoke
def test_node_private_keys_never_reach_control_machine(control: Control, cluster: Cluster) -> None:
    for guest in cluster.guests:
        assert guest.run(f"stat -c '%a %U' {PKI}/node.key").strip() == "600 p2pfl-node"
    files = [path for path in control.data_dir.rglob("*") if path.is_file()]
    keys = [path.name for path in files if b"PRIVATE KEY" in path.read_bytes()]
    assert keys == ["ca.key"]
    report(f"of {len(files)} files on the control machine only {keys[0]} is a private key")


@pytest.mark.smoke
def test_only_group_members_can_operate_node(cluster: Cluster) -> None:
    guest = cluster.guests[0]
    command = "p2pfl-node member list 2>&1 || true"
    assert "run it with sudo, or join the group p2pfl-node" in guest.run(f"runuser -u nobody -- {command}")
    assert guest.name in guest.run(f"runuser -u nobody -G p2pfl-node -- {command}")

    guest.run("useradd --groups p2pfl-node steward")
    request = "curl --silent http://localhost:7002"
    assert "the group p2pfl-node" in guest.run(f"runuser -u nobody -- {request}/v1/status")
    assert "p2pfl_ready" in guest.run(f"runuser -u nobody -- {request}/metrics")
    assert '"role"' in guest.run(f"runuser -u steward -- {request}/v1/status")
    matches = guest.run(f"find {STATE} -mindepth 1 -perm /077 -printf '%P %m %g\\n'").splitlines()
    sockets = ["operator.sock 660 p2pfl-node", "site 2750 p2pfl-site", "site/site.sock 660 p2pfl-site"]
    assert sorted(matches) == sockets, "others read keys or models"
    report("a user of the group p2pfl-node operates the node, and reads no file of its state; others do neither")


@pytest.mark.smoke
def test_services_are_hardened_and_still_train(cluster: Cluster) -> None:
    guest = cluster.guests[0]
    for unit in ("p2pfl-node", "p2pfl-trainer"):
        reported = guest.run(f"systemd-analyze security --no-pager {unit} | tail -1")
        exposure = float(next(word for word in reported.split() if word.replace(".", "").isdigit()))
        report(f"systemd-analyze security: {reported.strip().lstrip('→ ')}")
        assert exposure <= MAX_EXPOSURE[unit]
    version = cluster.version(guest)
    cluster.wait_version(version + 1)


@pytest.mark.smoke
def test_firewall_admits_only_members_to_mesh_port(cluster: Cluster) -> None:
    guest, member = cluster.guests[0], cluster.guests[1]
    assert member.can_connect(guest, 7000)
    for port in (7001, 7002, 8000):
        assert not member.can_connect(guest, port), f"TCP {port} is open to a member"
    for port in (7000, 7001, 7002):
        assert not _control_reaches(guest, port), f"TCP {port} is open to the control machine"
    assert _control_reaches(guest, 22), "the control machine reaches what is open to it, so the above means something"
    rules = guest.run("firewall-cmd --list-rich-rules").splitlines()
    allowed = {_rule(other.address, 7000, "tcp") for other in cluster.others(guest)}
    assert set(rules) == allowed | {_rule(OTHER_HOST, 7001, "udp")}, rules
    assert guest.run("firewall-cmd --list-ports; firewall-cmd --list-services | grep p2pfl || true").strip() == ""
    report("members reach TCP 7000 and nothing else; the control machine reaches 22 and none of 7000, 7001, 7002")


def _rule(address: str, port: int, protocol: str) -> str:
    return f'rule family="ipv4" source address="{address}" port port="{port}" protocol="{protocol}" accept'


def _control_reaches(guest: Guest, port: int) -> bool:
    return "open" in sh("bash", "-c", f"timeout 2 bash -c '</dev/tcp/{guest.address}/{port}' && echo open", check=False)


def test_journal_entries_have_structured_fields(cluster: Cluster) -> None:
    leader, _ = cluster.wait_leader()
    matches = cluster.journal(leader, "P2PFL_ROUND=1")
    assert matches, "journalctl -u p2pfl-node P2PFL_ROUND=1 finds nothing"
    committed = [entry for entry in matches if ": version 1 by " in entry["MESSAGE"]]
    assert committed[0]["PRIORITY"] == "6"
    assert committed[0]["P2PFL_NODE"] == leader.name
    assert int(committed[0]["P2PFL_TERM"]) >= 1
    everything = cluster.journal(leader)
    assert not any("PRIVATE KEY" in str(entry["MESSAGE"]) for entry in everything)
    report(f"journalctl P2PFL_ROUND=1: {committed[0]['MESSAGE']}")


def test_systemctl_reload_applies_valid_and_rejects_invalid_config(cluster: Cluster) -> None:
    guest = cluster.guests[0]
    pid = show(guest, "MainPID")
    guest.run(f"cp -p {CONFIGURATION} /root; printf '[logging]\\nlevel = \"debug\"\\n' >>{CONFIGURATION}")
    guest.run("systemctl reload p2pfl-node")
    assert any("logging.level: info -> debug" in str(entry["MESSAGE"]) for entry in cluster.journal(guest))
    guest.run(f"sed -i 's/^level = .*/levell = 1/' {CONFIGURATION}")
    assert "refused" in guest.run("systemctl reload p2pfl-node 2>/dev/null || echo refused")
    guest.run(f"cp -p /root/node.toml {CONFIGURATION}; systemctl reload p2pfl-node")
    assert show(guest, "MainPID") == pid, "it is the same process"
    report("systemctl reload applied logging.level, and refused a file with an unknown key; the process is the same")


@pytest.mark.smoke
def test_guests_have_no_route_to_internet(cluster: Cluster) -> None:
    """The guests' gateway is the host's end of the bridge, in a network namespace without a default route."""
    assert "default via" in cluster.guests[0].run("ip route")
    assert sh("ip", "-o", "route", "show", "default") == ""
    report("no route leads out of this run's network namespace")
