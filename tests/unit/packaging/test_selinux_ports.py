"""The playbooks label only the ports that the policy does not let the node use."""

import runpy

import pytest

from tests.unit.packaging.ansible_helpers import ROLE

ports_to_label = runpy.run_path(str(ROLE / "filter_plugins/selinux_ports.py"))["ports_to_label"]
LISTING = """
afs3_callback_port_t           udp      7001
http_cache_port_t              tcp      8080, 8118, 8123, 10001-10010
http_port_t                    tcp      80, 81, 443, 488, 8008, 8009, 8443, 9000
p2pfl_node_port_t              tcp      9464, 7000-7002
unreserved_port_t              tcp      1024-32767
""".splitlines()


@pytest.mark.parametrize(
    ("own", "peers", "udp", "expected"),
    [
        (7000, [7001, 443, 8080, 10005], [], []),
        (443, [443], [], []),
        ("7200", [7200, "7300"], [], ["tcp 7200", "tcp 7300"]),
        (8080, [], [], ["tcp 8080"]),
        (7000, [], [7001], ["udp 7001"]),
    ],
)
def test_ports_to_label(own, peers, udp, expected):
    assert [f"{each['protocol']} {each['port']}" for each in ports_to_label(LISTING, own, peers, udp)] == expected
