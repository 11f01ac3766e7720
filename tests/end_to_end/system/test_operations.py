"""Maintenance with the playbooks, while rounds continue."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.ledger_entry import LedgerEntry, encode_entries
from tests.end_to_end.system.cluster import CONFIGURATION, PKI, STATE, Cluster, report, show
from tests.end_to_end.system.control import Control, host_variables
from tests.end_to_end.system.guests import Guest, Lab, until
from tests.end_to_end.system.repository import INSTALL_RHEL_STUB, VERSIONS
from tests.unit.analysis.statistics.public_tables import write_sites
from tests.unit.analysis.statistics.textbook_analyses_helpers import assert_mayo_model

TABLE = "/var/lib/p2pfl-trainer/pbc.csv"
LEDGERS = "/var/lib/p2pfl-trainer/privacy"


def test_rolling_restart_loses_no_model(control: Control, cluster: Cluster) -> None:
    before = cluster.lineage(cluster.guests[0])
    result = control.play("rolling_restart.yml")
    assert result.changed == len(cluster.guests)
    cluster.check_no_model_lost(before)
    report(f"rolling_restart.yml: {result.seconds:.1f} s; the {len(before)} models before are there, and rounds go on")


def test_remove_node_removes_powered_off_member(control: Control, cluster: Cluster) -> None:
    guest = next(guest for guest in cluster.guests if guest.binds)  # it has the small disk
    guest.power_off()
    removed = control.play("remove_node.yml", p2pfl_node_gone=guest.name)
    _drop_from_inventory(control, cluster, guest)
    cluster.wait_version(len(cluster.lineage(cluster.guests[0])) + 1)
    report(f"remove_node.yml with {guest.name} switched off: {removed.seconds:.1f} s; the other four go on")


def test_remove_node_removes_leader(control: Control, cluster: Cluster) -> None:
    """This leaves three nodes for the tests below, since each node slows the playbooks down on two cores."""
    leader, _ = cluster.wait_leader()
    before = cluster.lineage(leader)
    control.play("remove_node.yml", p2pfl_node_gone=leader.name)
    assert show(leader, "ActiveState", "UnitFileState") == {"ActiveState": "inactive", "UnitFileState": "disabled"}
    leader.power_off()
    _drop_from_inventory(control, cluster, leader)
    control.settings["consensus"] = {"period_s": 43200.0}
    result = control.play("site.yml")
    assert result.changed == 2 * len(cluster.guests), "each: the file, and a restart"
    assert leader.address not in cluster.guests[0].run(f"cat {CONFIGURATION}; firewall-cmd --list-rich-rules")
    cluster.check_no_model_lost(before)
    report(
        f"site.yml without it, and with another period_s: {result.seconds:.1f} s; all {len(before)} models are there"
    )


def test_unconfirmed_removal_changes_nothing(control: Control, cluster: Cluster) -> None:
    (guest, _), hosts = cluster.wait_leader(), control.hosts
    control.hosts = {guest.name: hosts[guest.name]}  # so no other node requests it
    refused = control.play_failing("remove_node.yml", p2pfl_node_gone=guest.name)
    control.hosts = hosts
    output = " ".join(refused.output.split())
    assert f"No node has confirmed the removal of {guest.name}" in output, refused.output
    assert refused.changed == 0, refused.output
    assert show(guest, "ActiveState") == {"ActiveState": "active"}


def _drop_from_inventory(control: Control, cluster: Cluster, guest: Guest) -> None:
    """Take a machine out of the inventory."""
    del control.hosts[guest.name]
    cluster.guests.remove(guest)


def test_rolling_restart_names_the_node_that_is_down_and_restarts_none(control: Control, cluster: Cluster) -> None:
    first, *_, stopped = cluster.guests
    stopped.run("systemctl stop p2pfl-node")
    until(lambda: cluster.status(first)["peers"][stopped.name] == "down", "the peer is down", 60)
    refused = control.play_failing("rolling_restart.yml", p2pfl_node_health_attempts="2")
    stopped.run("systemctl start p2pfl-node")
    assert f"{stopped.name} is down" in " ".join(refused.output.split()), refused.output
    assert refused.changed == 0
    cluster.wait_leader()


def test_certificates_are_renewed_without_restart(control: Control, cluster: Cluster) -> None:
    assert control.play("renew_certificates.yml").changed == 0, "they last longer than 90 days"
    serials, process = (
        [_serial(guest) for guest in cluster.guests],
        [show(guest, "MainPID") for guest in cluster.guests],
    )
    result = control.play("renew_certificates.yml", p2pfl_node_renew_within_days="1000")
    assert all(new != old for new, old in zip([_serial(guest) for guest in cluster.guests], serials, strict=True))
    assert [show(guest, "MainPID") for guest in cluster.guests] == process, "no node was restarted"
    version = cluster.version(cluster.guests[0])
    cluster.wait_version(version + 2)
    report(f"renew_certificates.yml: {result.seconds:.1f} s, new certificates for all, no restart")


def _serial(guest: Guest) -> str:
    return guest.run(f"sha256sum {PKI}/node.pem {PKI}/node.key")


def _spend(guest: Guest, rounds: int) -> str:
    """Write the ledger of a dataset that no study here uses, and return its content."""
    plan = PrivacyPlan(1e-5, 4.0, 1000, 200, rounds=10, steps=1, rate=0.5, noise=6.0)
    entry = LedgerEntry.new("private", plan).with_charge(rounds)
    content = encode_entries({f"sha256:{'0' * 64}": entry}).decode()
    guest.run(
        f"runuser -u p2pfl-trainer -- sh -c 'mkdir -p {LEDGERS}; cat >{LEDGERS}/visits.json' <<'END'\n{content}\nEND"
    )
    return content


def test_restore_recovers_cluster_from_backup(control: Control, cluster: Cluster) -> None:
    newer, lost, earlier = cluster.guests[:3]
    spent = {guest: _spend(guest, 1) for guest in (newer, lost, earlier)}
    result = control.play("backup.yml")
    backup = next((control.data_dir / "backups").iterdir())
    assert sorted(path.name for path in backup.iterdir()) == [
        "authority.tar.gz",
        *(f"{guest.name}{part}.tar.gz" for guest in cluster.guests for part in ("", "_ledgers")),
    ]
    assert {path.stat().st_mode & 0o77 for path in (backup, *backup.iterdir())} == {0}, (
        "only the owner may read backups"
    )
    size = sum(path.stat().st_size for path in backup.iterdir())
    before = cluster.check_lineages()
    report(f"backup.yml: {result.seconds:.1f} s, {size:,} bytes")
    kept = cluster.lineage(cluster.guests[0])[: before - 1]
    cluster.wait_version(before + 3)
    for guest in cluster.guests:
        guest.run(f"systemctl stop p2pfl-node; rm -r {STATE}/* {PKI}/*; touch /etc/p2pfl-node/notes")
    spent |= {guest: _spend(guest, 5) for guest in (newer, earlier)}
    lost.run(f"rm -r {LEDGERS}")
    (backup / f"{earlier.name}_ledgers.tar.gz").unlink()  # as in a backup of release 0.6
    result = control.play("restore.yml", p2pfl_node_backup=str(backup))
    for guest, content in spent.items():
        assert guest.run(f"runuser -u p2pfl-trainer -- cat {LEDGERS}/visits.json").strip() == content
        assert ("restore.record" in guest.run(f"ls {LEDGERS}")) == (guest is lost)
    output = " ".join(result.output.split())
    for text in ("Kept this machine's", "restore --reconcile", "no archive of privacy ledgers"):
        assert text in output.replace("''", "'"), result.output
    assert "private counts with its entire budget" in lost.run("p2pfl-node restore --reconcile --yes")
    for guest in cluster.guests:
        guest.run("test -f /var/lib/p2pfl-node.before-restore.*/etc/p2pfl-node/notes")
    cluster.wait_leader()
    assert cluster.lineage(cluster.guests[0])[: len(kept)] == kept
    cluster.wait_version(len(kept) + 2)
    cluster.check_lineages()
    report(f"restore.yml after all state and keys were lost: {result.seconds:.1f} s; {len(kept)} models are back")


def _break_data_until_restart(cluster: Cluster, guest: Guest) -> None:
    """Start the trainer with a dataset that is missing, and then correct node.toml."""
    guest.run(f"""
cp -p {CONFIGURATION} /root/node.toml
sed -i -E 's,^"?source"? = "digits",source = "mnist"\\npath = "/srv/renamed",' {CONFIGURATION}
systemctl restart p2pfl-trainer
""")
    until(lambda: "/srv/renamed" in str(cluster.status(guest)["faults"]), "a fault of the data", 90)
    guest.run(f"cp -p /root/node.toml {CONFIGURATION}")


def test_rolling_upgrade_passes_a_data_problem_and_keeps_models_and_configuration(
    control: Control, cluster: Cluster
) -> None:
    before = cluster.lineage(cluster.guests[0])
    _break_data_until_restart(cluster, cluster.guests[1])
    for guest in cluster.guests:
        guest.run(f"echo '# mine' >>{CONFIGURATION}")
    result = control.play("rolling_upgrade.yml", p2pfl_node_version=VERSIONS[1])
    assert "/srv/renamed" in result.output
    assert result.output.count(f"running version {VERSIONS[1]}") == len(cluster.guests)
    for guest in cluster.guests:
        assert "# mine" in guest.run(f"cat {CONFIGURATION}")
        guest.run(f"sed -i '/^# mine$/d' {CONFIGURATION}")  # or site.yml would remove it, and restart the node
    cluster.check_no_model_lost(before)
    report(f"rolling_upgrade.yml from {VERSIONS[0]} to {VERSIONS[1]}: {result.seconds:.1f} s, no model lost")


def test_simultaneous_version_change_takes_backup_and_keeps_models(control: Control, cluster: Cluster) -> None:
    """This is required when the two versions can't communicate."""
    before, backups = cluster.lineage(cluster.guests[0]), control.data_dir / "backups"
    kept = set(backups.iterdir())
    result = control.play("rolling_upgrade.yml", p2pfl_node_version=VERSIONS[0], p2pfl_node_at_once="100%")
    assert result.output.count(f"running version {VERSIONS[0]}") == len(cluster.guests)
    assert [len(list(each.iterdir())) for each in set(backups.iterdir()) - kept] == [2 * len(cluster.guests) + 1]
    cluster.check_no_model_lost(before)
    report(f"rolling_upgrade.yml, all nodes at once: {result.seconds:.1f} s, no model lost")


def test_simultaneous_dnf_upgrades_restart_nodes_one_at_a_time(cluster: Cluster) -> None:
    before = cluster.lineage(cluster.guests[0])
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda guest: guest.run(f"dnf upgrade -y -q p2pfl-node-{VERSIONS[1]}"), cluster.guests))

    def versions() -> set[str]:
        return {(cluster.status(guest) or {"version": ""})["version"] for guest in cluster.guests}

    until(lambda: versions() == {VERSIONS[1]}, "all run the other version", 300)
    downtimes = sorted(_last_downtime(guest) for guest in cluster.guests)
    assert all(end < begin for (_, end), (begin, _) in pairwise(downtimes)), downtimes
    cluster.check_no_model_lost(before)
    report(
        f"dnf upgrade on all at once: restarts after {', '.join(f'{b - downtimes[0][0]:.0f}' for b, _ in downtimes)} s"
    )


def _last_downtime(guest: Guest) -> tuple[float, float]:
    """Return when the service last stopped and when it was ready again, on the guests' shared monotonic clock."""
    times = show(guest, "ActiveExitTimestampMonotonic", "ActiveEnterTimestampMonotonic")
    return int(times["ActiveExitTimestampMonotonic"]) / 1e6, int(times["ActiveEnterTimestampMonotonic"]) / 1e6


def test_add_node_joins_new_machine_without_restarting_others(lab: Lab, control: Control, cluster: Cluster) -> None:
    rest = list(cluster.guests)
    guest = next(guest for guest in lab.guests if guest not in rest and not guest.binds)
    guest.replace()
    # The new machine has the next RHEL. That one has no platform-python, so Ansible must look for another.
    guest.run("sed -i 's/8[.]10/9.6/g' /etc/os-release /etc/redhat-release; rm /usr/libexec/platform-python")
    guest.run(INSTALL_RHEL_STUB)
    pids = [show(other, "MainPID") for other in rest]
    control.variables["p2pfl_node_version"] = VERSIONS[1]
    control.hosts[guest.name] = {**host_variables(guest, lab.guests), "p2pfl_node_join": True}
    cluster.guests.append(guest)
    added = control.play("add_node.yml")
    assert [show(other, "MainPID") for other in rest] == pids, "the other nodes must not restart"
    cluster.wait_version(cluster.version(rest[0]) + 1)
    models = cluster.check_lineages()
    report(f"add_node.yml with a new machine, which has RHEL 9: {added.seconds:.1f} s; it has all {models} models")


def test_second_control_machine_with_ca_changes_no_node(
    control: Control, cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> None:
    pids = [show(other, "MainPID") for other in cluster.guests]
    second = Control(cluster.guests, tmp_path_factory.mktemp("second-control"))
    second.hosts, second.settings = control.hosts, control.settings
    second.variables["p2pfl_node_version"] = VERSIONS[1]
    shutil.copytree(control.data_dir / "ca", second.data_dir / "ca")
    again = second.play("add_node.yml")
    assert again.changed == 1, f"its own folder for requests, and nothing else:\n{again.output}"
    assert [show(other, "MainPID") for other in cluster.guests] == pids
    report(f"add_node.yml again, from a second control machine: {again.seconds:.1f} s, no changes")


@pytest.mark.filterwarnings("ignore::DeprecationWarning:lifelines")
def test_mayo_model_on_four_sites_equals_lifelines(cluster: Cluster, tmp_path: Path) -> None:
    (pooled, files), guests = write_sites("pbc", tmp_path), cluster.guests[:4]
    names = [guest.name for guest in guests]
    for guest, file in zip(guests, files, strict=True):
        guest.run(f"""
cat >{TABLE} <<'END'
{file.read_text()}END
chown p2pfl-trainer {TABLE}
cp -p {CONFIGURATION} /root/node.toml
printf '[data.table]\\nsource = "table"\\npath = "{TABLE}"\\n' >>{CONFIGURATION}
systemctl restart p2pfl-trainer
""")
    study = (tmp_path / "paper.toml").read_text().replace('"sum" }', f'"sum", sites = {json.dumps(names)} }}')
    guests[0].run(
        f"cat >/root/paper.toml <<'END'\n{study}END\ntimeout 300 p2pfl-node study start /root/paper.toml --wait"
    )
    assert "results by site are released" in " ".join(guests[1].run("p2pfl-node study show paper").split())
    result = json.loads(guests[1].run("p2pfl-node study result paper --json"))
    assert_mayo_model(result["tables"], pooled, names)
    guests[0].run("p2pfl-node study delete paper --yes")
    for guest in guests:
        guest.run(f"cp -p /root/node.toml {CONFIGURATION}; rm {TABLE}; systemctl restart p2pfl-trainer")
    report(f"the Mayo model of pbc, with each site's estimates, took {result['sums']} sums")


def test_package_removal_keeps_state_and_keys(cluster: Cluster) -> None:
    guest = cluster.guests[2]
    guest.run("dnf remove -y -q p2pfl-node")
    assert guest.run("systemctl is-active p2pfl-node || true").strip() == "inactive"
    kept = guest.run(f"ls {PKI} {STATE} /etc/p2pfl-node")
    assert {"node.key", "consensus", "models"} <= set(kept.split())
    report(f"removed: {' '.join(kept.split())} are kept")
    cluster.wait_leader(cluster.others(guest))
