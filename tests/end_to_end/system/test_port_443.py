"""Under the shipped units, the node may listen on port 443 and read its proxy credentials. The trainer may not."""

from tests.end_to_end.system.cluster import CONFIGURATION, PKI, Cluster, show, train_single_node
from tests.end_to_end.system.trainer_helpers import TRAINER, HardenedGuest, site  # noqa: F401 - a fixture

NET_BIND_SERVICE = 1 << 10
SECRETS = (f"{PKI}/proxy", f"{PKI}/member/consensus.key")
SETUP = f"""
install -d -o p2pfl-node -g p2pfl-node -m 0700 {PKI}/member
for file in {" ".join(SECRETS)}; do
    echo site:password | install -o p2pfl-node -g p2pfl-node -m 0600 /dev/stdin $file
done
sed -i 's/^mesh_port = .*/mesh_port = 443/' {CONFIGURATION}
printf '[network]\\nproxy = "environment"\\nproxy_credentials = "pki/proxy"\\n' >>{CONFIGURATION}
echo HTTPS_PROXY=http://site:password@127.0.0.1:3128 | install -m 0600 /dev/stdin /etc/sysconfig/p2pfl-node
systemctl stop p2pfl-node
p2pfl-node check
systemctl start p2pfl-node || {{ journalctl --no-pager -n 30; exit 1; }}
"""


def _capabilities(process: str) -> set[int]:
    lines = (line.split() for line in process.splitlines() if line.startswith("Cap"))
    return {int(value, 16) for _, value in lines}


def test_node_listens_on_port_443_and_trainer_gains_nothing(site: HardenedGuest) -> None:  # noqa: F811 - the fixture
    train_single_node(site, "--task ann")
    site.run(SETUP)
    cluster = Cluster([site])
    cluster.wait_version(cluster.version(site) + 2)
    site.run("exec 3<>/dev/tcp/127.0.0.1/443")
    node, trainer = site.processes()
    assert _capabilities(site.run(f"cat /proc/{node}/status")) == {NET_BIND_SERVICE}
    assert _capabilities(site.run(f"cat /proc/{trainer}/status")) == {0}
    for secret in SECRETS:
        assert "refused" in site.run(f"runuser -u {TRAINER} -- cat {secret} 2>/dev/null || echo refused")
    assert not site.run(f"ls -A /proc/{trainer}/root{PKI}").strip()
    journal = site.run("journalctl -q --no-pager -u p2pfl-node")
    assert "proxy 127.0.0.1:3128" in journal
    assert "password" not in journal + site.run(f"tr '\\0' ' ' </proc/{trainer}/environ")
    assert show(site, "NRestarts") == {"NRestarts": "0"}
