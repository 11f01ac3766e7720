"""The kernel's settings that limit a measured connection."""

import pytest

from appliance.cluster.mesh.tcp_limits import Throughput, find_tcp_limits

SEND = "net.ipv4.tcp_wmem = 4096 16384 33554432"
RECEIVE = "net.ipv4.tcp_rmem = 4096 87380 33554432"


@pytest.mark.parametrize(
    ("throughput", "congestion_control", "settings"),
    [
        (Throughput(upload=23e6, download=23e6, round_trip_s=0.1), "bbr", [SEND]),
        (Throughput(upload=6e6, download=31e6, round_trip_s=0.1), "bbr", [RECEIVE]),
        (Throughput(upload=6e6, download=6e6, round_trip_s=0.1), "bbr", []),
        (Throughput(upload=6e6, download=6e6, round_trip_s=0.1), "cubic", ["net.ipv4.tcp_congestion_control = bbr"]),
        (Throughput(upload=125e6, download=125e6, round_trip_s=0.001), "cubic", []),
    ],
)
def test_only_settings_that_limit_the_connection_are_named(tmp_path, throughput, congestion_control, settings):
    (tmp_path / "tcp_wmem").write_text("4096\t16384\t4194304\n")
    (tmp_path / "tcp_rmem").write_text("4096\t87380\t6291456\n")
    (tmp_path / "tcp_congestion_control").write_text(f"{congestion_control}\n")
    assert [limit.setting for limit in find_tcp_limits(throughput, tmp_path)] == settings


def test_hidden_settings_name_no_limit(tmp_path):
    assert find_tcp_limits(Throughput(upload=1e9, download=1e9, round_trip_s=1.0), tmp_path) == []
