"""``check`` and ``check --peers`` with a cluster file, before any node has started."""

import asyncio
import os

import pytest
from click.testing import CliRunner

from appliance.cli.check import peers as peer_check
from appliance.cli.check.command import check
from appliance.cluster.mesh.probe import PathProbe, PathReport
from appliance.cluster.mesh.tcp_limits import TcpLimit
from appliance.common.errors import OperatorError
from appliance.config.cluster_file import encode_file
from appliance.config.config import load
from appliance.node import preflight
from appliance.protocol.settings import Member
from tests.anchors import create_member, found
from tests.ports import free_ports
from tests.proxies import PASSWORD, USER, tinyproxy


@pytest.fixture(autouse=True)
def no_proxy_variables(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def make_sites(directory, **hosts):
    members = [create_member(directory / name, name, Member(host, free_ports()))[0] for name, host in hosts.items()]
    for name in hosts:
        (directory / name / "cluster.json").write_bytes(encode_file(found("demo", members)))
        text = f'node = "{name}"\nstate = "state"\ncluster.file = "cluster.json"\noperator.port = {free_ports()}\n'
        (directory / name / "node.toml").write_text(text)
    return {name: directory / name / "node.toml" for name in hosts}


def append(file, text):
    file.write_text(f"{file.read_text()}{text}\n")
    return file


@pytest.mark.slow
async def test_sites_test_each_other_before_first_start(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(peer_check, "RETRY_INTERVAL_S", 0.05)
    files = make_sites(tmp_path, bank="127.0.0.1", clinic="127.0.0.1", lab="lab.invalid")
    append(files["lab"], 'network.proxy = "environment"')
    configs = [load(file) for file in files.values()]
    with tinyproxy(tmp_path, [config.me.mesh_port for config in configs]) as port:
        monkeypatch.setenv("HTTPS_PROXY", f"http://{USER}:{PASSWORD}@127.0.0.1:{port}")
        with pytest.raises(OperatorError, match=r"to clinic$"):
            await asyncio.to_thread(peer_check.check_peers, configs[0], 0)
        assert "HTTPS_PROXY" in capsys.readouterr().out
        await asyncio.gather(*(asyncio.to_thread(peer_check.check_peers, config, 30) for config in configs))
    output = capsys.readouterr().out
    assert [output.count(f"\n  {step} ") for step in ("TCP", "proxy", "throughput", "inbound")] == [2, 2, 4, 4]
    assert PASSWORD not in output
    assert max(map(len, output.splitlines())) < 80


def test_report_names_each_limit_and_prints_its_setting_once(tmp_path, monkeypatch, capsys):
    limit = TcpLimit("the buffer is full", "net.ipv4.tcp_wmem = 4096 16384 33554432")

    async def run(*_):
        return PathReport(limits=[limit])

    monkeypatch.setattr(PathProbe, "run", run)
    files = make_sites(tmp_path, bank="127.0.0.1", clinic="127.0.0.1", lab="127.0.0.1")
    peer_check.check_peers(load(files["bank"]), 0)
    output = capsys.readouterr().out
    assert (output.count(limit.reason), output.count(limit.setting)) == (2, 1)


def test_listen_address_defaults_to_all_interfaces_for_public_host(tmp_path):
    files = make_sites(tmp_path, bank="fl.bank.example", clinic="localhost", lab="lab.invalid")
    bank, clinic, lab = map(load, files.values())
    assert (bank.network.listen, clinic.network.listen, lab.network.listen) == (f"[::]:{bank.me.mesh_port}", None, None)
    assert load(append(files["bank"], 'cluster.members.bank.host = "10.0.0.5"')).network.listen is None


@pytest.mark.parametrize(
    ("setting", "key"),
    [
        ('listen = "[::]:0"', "listen"),
        ('addresses.clinic = "host:70000"', "addresses.clinic"),
        ('addresses.bank = "host:1"', "addresses.bank"),
        ('proxy_credentials = "file"', "proxy_credentials"),
    ],
)
def test_ineffective_network_setting_is_rejected(tmp_path, setting, key):
    with pytest.raises(OperatorError, match=f"network.{key}: "):
        load(append(make_sites(tmp_path, bank="127.0.0.1")["bank"], f"network.{setting}"))


@pytest.mark.parametrize(
    ("own", "other", "warning"),
    [
        ("127.0.0.1", "lab.invalid", None),
        ("127.0.1.1", "192.0.2.7", "loopback"),
        ("127.0.0.1", "bank.example:7000", "port"),
        ("bank.invalid", "lab.invalid", "outbound only"),
    ],
)
def test_check_warns_of_addresses_that_nobody_can_reach(tmp_path, monkeypatch, own, other, warning):
    monkeypatch.setattr(preflight, "_has_network", lambda: True)
    result = CliRunner().invoke(check, ["--config", str(make_sites(tmp_path, bank=own, lab=other)["bank"])])
    assert result.exit_code == 0, result.output
    warnings = [line for line in result.output.replace("\n  ", " ").splitlines() if line.startswith("Warning")]
    assert [warning in line.partition("node.toml")[2] for line in warnings] == ([True] if warning else [])
    assert "shared CA" not in result.output
