"""On a freshly installed package, a member founds a cluster with its own anchor, renews, backs up and restores."""

from tests.end_to_end.process.waiting import until
from tests.end_to_end.system.cluster import PKI, Cluster
from tests.end_to_end.system.trainer_helpers import TRAINER, HardenedGuest, site  # noqa: F401 - a fixture

FOUND = """
cd /root
p2pfl-node member create bank --host 127.0.0.1
p2pfl-node member found loans /etc/p2pfl-node/bank.member.json >found
fingerprint=$(grep -Eo '([0-9a-f]{4} ?){10}' found | tail -1)
p2pfl-node member join loans.cluster.json --fingerprint "$fingerprint" --data digits
systemctl start p2pfl-node || { journalctl --no-pager -n 30; exit 1; }
"""
STUDY = """
cat >/root/digits.toml <<END
name = "digits"
task = { name = "ann", data = "digits" }
rounds = { interval_s = 1.0 }
privacy = { exchange = "sealed", trusted_sites = true }
END
p2pfl-node study start /root/digits.toml
"""
RENEW = """
p2pfl-node pki renew --ca /etc/p2pfl-node/bank-ca
p2pfl-node member update --new-key
p2pfl-node backup /root/node.zip
"""
RESTORE = """
systemctl stop p2pfl-node p2pfl-trainer
rm -rf /var/lib/p2pfl-node/* /var/lib/p2pfl-trainer/* /etc/p2pfl-node/{pki,approved}/* /etc/p2pfl-node/*.json
p2pfl-node restore /root/node.zip
systemctl start p2pfl-node || { journalctl --no-pager -n 30; exit 1; }
"""


def test_member_founds_renews_and_restores_under_the_packaged_users(site: HardenedGuest) -> None:  # noqa: F811 - the fixture
    cluster = Cluster([site])
    site.run(FOUND)
    until(lambda: (cluster.status(site) or {}).get("leader"), "a leader", within_s=60)
    site.run(STUDY)
    cluster.wait_version(2)
    for key in (f"{PKI}/member/consensus.key", f"{PKI}/member/node.key", "/etc/p2pfl-node/bank-ca/ca.key"):
        assert "refused" in site.run(f"runuser -u {TRAINER} -- cat {key} 2>/dev/null || echo refused")
    site.run(RENEW)
    cluster.wait_version(version := cluster.version(site) + 2)
    assert cluster.status(site)["faults"] == []
    site.run(RESTORE)
    cluster.wait_version(version + 2)
    assert cluster.status(site)["faults"] == []
    assert "verified: versions 0 to" in site.run("cd /root; p2pfl-node evidence digits")
