"""``init`` and ``pki``: a new cluster is ready to run, is created atomically, and is never overwritten."""

import stat
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from appliance.cli.main import main
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.errors import ConfigurationError
from appliance.common.ids import compute_digest
from appliance.config.config import load
from appliance.config.template import render
from appliance.consent.approvals import is_automatic
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Aggregation, Data, Machine, Rounds, StudiesSettings, TaskSettings, Training
from appliance.study_setup.study_file import load_study

pytestmark = pytest.mark.slow


def _init(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["init", *(str(argument) for argument in arguments)])


def _pki(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["pki", *(str(argument) for argument in arguments)])


def _contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("nodes", [1, 2, 5])
def test_init_writes_valid_config_and_identity_for_every_node(tmp_path: Path, nodes: int) -> None:
    result = _init(tmp_path / "fresh" / "c", "--nodes", nodes, "--base-port", 9000)
    assert result.exit_code == 0, result.output
    assert f"--config {tmp_path}/fresh/c/node0/node.toml" in result.output
    configs = [load(tmp_path / "fresh" / "c" / f"node{number}" / "node.toml") for number in range(nodes)]
    for number, config in enumerate(configs):
        assert config.node == f"node{number}"
        assert config.cluster == configs[0].cluster
        assert config.me.mesh_port == 9000 + 10 * number
        assert config.operator.port == 9002 + 10 * number
        assert config.data == {"digits": Data(shard=number, shards=nodes)}
        assert config.studies == StudiesSettings("all", first=tmp_path / "fresh" / "c" / config.node / "study.toml")
        assert config.state.is_dir()
        NodeIdentity.load(config.identity, config.node)


@pytest.mark.parametrize(("nodes", "exchange"), [(1, "sealed"), (2, "sealed"), (3, "sum"), (4, "sum"), (5, "sum")])
def test_init_enables_secure_aggregation_with_at_least_three_nodes(tmp_path: Path, nodes: int, exchange: str) -> None:
    assert _init(tmp_path / "c", "--nodes", nodes).exit_code == 0
    file = tmp_path / "c" / "node0" / "study.toml"
    study = load_study(file)
    assert (study.privacy.exchange, study.privacy.trusted_sites) == (exchange, nodes <= 3)
    assert study.privacy.shares_site_metrics is (exchange == "sum")
    assert f'exchange = "{exchange}"' in file.read_text()


REMOTE = [f"--host=10.0.0.{number}" for number in range(3)]


@pytest.mark.parametrize(
    ("arguments", "accept"),
    [
        (["--data=mnist:/srv/scans", *REMOTE], "ask"),
        (["--data=/srv/letters", *REMOTE], "ask"),
        (["--data=table:/srv/visits.csv", "--host=10.0.0.1", "--nodes=3"], "ask"),
        (["--data=table:/srv/visits.csv", "--accept=all", *REMOTE], "all"),
        (REMOTE, "public"),
        (["--nodes=3"], "all"),
    ],
)
def test_real_data_beyond_loopback_needs_approval_by_default(tmp_path, arguments, accept):
    result = _init(tmp_path / "c", *arguments)
    assert result.exit_code == 0, result.output
    assert load(tmp_path / "c" / "node0" / "node.toml").studies.accept == accept


def test_approval_of_the_bundled_data_does_not_extend_to_a_dataset_that_is_added_later(tmp_path):
    assert _init(tmp_path / "c", *REMOTE).exit_code == 0
    file = tmp_path / "c" / "node0" / "node.toml"
    assert is_automatic(load_study(file.with_name("study.toml")), load(file).studies)

    file.write_text(file.read_text() + '\n[data.visits]\nsource = "table"\npath = "/srv/visits.csv"\n')
    with pytest.raises(ConfigurationError, match=r"studies\.accept"):
        load(file)


def test_three_sites_with_real_data_are_not_marked_as_trusted(tmp_path):
    assert _init(tmp_path / "c", "--data=mnist:/srv/scans", "--accept=all", *REMOTE).exit_code == 0
    assert not load_study(tmp_path / "c" / "node0" / "study.toml").privacy.trusted_sites


def test_init_derives_node_count_from_hosts(tmp_path: Path) -> None:
    hosts = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    result = _init(tmp_path / "c", *(word for host in hosts for word in ("--host", host)))
    assert result.exit_code == 0, result.output
    assert [member.host for member in load(tmp_path / "c" / "node2" / "node.toml").cluster.members.values()] == hosts


@pytest.mark.parametrize(
    ("hosts", "ports"),
    [
        (["10.0.0.1", "10.0.0.2", "10.0.0.3"], [7000, 7000, 7000]),
        (["10.0.0.1", "10.0.0.2", "10.0.0.1"], [7000, 7000, 7010]),
        (["127.0.0.1", "localhost"], [7000, 7010]),
        (["a.example", "b.example", "B.example"], [7000, 7000, 7010]),
    ],
)
def test_nodes_have_the_same_ports_unless_they_share_a_host(tmp_path: Path, hosts: list[str], ports: list[int]) -> None:
    result = _init(tmp_path / "c", *(word for host in hosts for word in ("--host", host)))
    assert result.exit_code == 0, result.output
    configs = [load(tmp_path / "c" / f"node{number}" / "node.toml") for number in range(len(hosts))]
    assert [(each.me.mesh_port, each.operator.port) for each in configs] == [(port, port + 2) for port in ports]


@pytest.mark.parametrize(
    "host", ["bank.example:7000", "[::1]:7000", "https://bank.example", "0:0::0", "0", "10.0.0.256", "127.0.1.1"]
)
def test_host_that_the_others_cannot_reach_is_rejected(tmp_path: Path, host: str) -> None:
    result = _init(tmp_path / "c", "--host", "10.0.0.1", "--host", host)
    assert (result.exit_code, (tmp_path / "c").exists()) == (1, False)
    assert host in result.output


@pytest.mark.release
@pytest.mark.parametrize(
    "program",
    [[Path(sys.executable).with_name("p2pfl-node")], [sys.executable, "-m", "p2pfl_node"]],
    ids=["name", "module"],
)
def test_command_printed_by_init_runs_verbatim(tmp_path: Path, program: list[str | Path]) -> None:
    """The README's installation does not put the program on the PATH."""
    command = [*program, "init", tmp_path / "my cluster", "--nodes", "1"]
    output = subprocess.run(command, capture_output=True, text=True, check=True, env={"PATH": "/usr/bin:/bin"}).stdout
    [status] = [line for line in output.splitlines() if " status --config " in line]
    check = status.replace(" status --config ", " check --config ").removesuffix(" --watch")
    checked = subprocess.run(
        ["sh", "-c", check], capture_output=True, text=True, check=False, env={"PATH": "/usr/bin:/bin"}
    )
    assert "node0 of p2pfl can start" in checked.stdout, checked.stderr


def test_init_makes_keys_and_state_readable_by_owner_only(tmp_path: Path) -> None:
    _init(tmp_path / "c", "--nodes", 2)
    secret = {"ca.key", "node.key"}
    key_files = [path for path in (tmp_path / "c").rglob("*") if path.name in secret]
    assert len(key_files) == 3
    assert all(stat.S_IMODE(path.stat().st_mode) == 0o600 for path in key_files)
    assert stat.S_IMODE((tmp_path / "c" / "node0" / "state").stat().st_mode) == 0o700


def test_init_leaves_existing_cluster_unchanged(tmp_path: Path) -> None:
    _init(tmp_path / "c", "--nodes", 1)
    before = _contents(tmp_path)
    result = _init(tmp_path / "c", "--nodes", 2)
    assert result.exit_code == 1
    assert result.stderr.startswith(f"Error: {tmp_path}/c: already contains a cluster;")
    assert _contents(tmp_path) == before


def test_init_rejects_file_or_non_empty_directory(tmp_path: Path) -> None:
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "thesis.txt").touch()
    for name in ("full", "full/thesis.txt"):
        result = _init(tmp_path / name)
        assert (result.exit_code, result.stderr.count("\n")) == (1, 1)
        assert "not an empty directory" in result.stderr
    (tmp_path / "empty").mkdir()
    assert _init(tmp_path / "empty", "--nodes", 1).exit_code == 0


def test_interrupted_init_leaves_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(_config: object) -> str:
        raise KeyboardInterrupt

    monkeypatch.setattr("appliance.config.template.render", interrupt)
    with pytest.raises(KeyboardInterrupt):
        create_cluster(tmp_path / "c", ClusterPlan())
    assert list(tmp_path.iterdir()) == []


def test_init_on_full_disk_reports_error_and_leaves_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("appliance.node.membership.cluster_init.os.rename", fail)
    result = _init(tmp_path / "c")
    assert (result.exit_code, result.stderr.count("\n")) == (1, 1)
    assert "No space left" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_data_and_hosts_are_written_as_given(tmp_path: Path) -> None:
    folder = tmp_path / 'da"ta \\ ü'
    hosts = [f"--host=10.0.0.{number}" for number in range(3)]
    result = _init(tmp_path / "c", "--nodes", 3, *hosts, f"--data=mnist:{folder}", "--alpha", 0.3, "--seed", 7)
    assert result.exit_code == 0, result.output
    config = load(tmp_path / "c" / "node2" / "node.toml")
    assert config.me.host == "10.0.0.2"
    assert config.data == {"mnist": Data(source="mnist", path=folder, shard=2, shards=3, alpha=0.3, seed=7)}


def test_cluster_can_use_subset_of_shards(tmp_path: Path) -> None:
    files = create_cluster(tmp_path / "c", ClusterPlan(nodes=2, data=Data(shard=3, shards=10)))
    assert [load(file).data["digits"] for file in files] == [Data(shard=3, shards=10), Data(shard=4, shards=10)]


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["--nodes", "0"], 2),
        (["--data", "csv"], 2),
        (["--data", "mnist:"], 2),
        (["--alpha", "0"], 2),
        (["--base-port", "65500"], 1),
        (["--nodes", "3", "--host", "10.0.0.1", "--host", "10.0.0.2"], 1),
        (["--host", "0.0.0.0"], 1),  # noqa: S104 - must be rejected
        (["--cluster", "two words"], 1),
    ],
)
def test_init_rejects_invalid_options_and_creates_nothing(tmp_path: Path, arguments: list[str], code: int) -> None:
    result = _init(tmp_path / "c", *arguments)
    assert result.exit_code == code
    assert "Error: " in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_generated_config_and_study_round_trip(tmp_path: Path) -> None:
    plan = ClusterPlan(
        nodes=3,
        task=TaskSettings("my_task:make", code=compute_digest(b"code")),
        code=tmp_path,
        rounds=Rounds(interval_s=0.5, quorum=3),
        aggregation=Aggregation("median"),
        training=Training(learning_rate=1e-5),
        initial=tmp_path / "start.safetensors",
        machine=Machine(hours=("22:00-06:00", "Sat-Sun 00:00-24:00")),
    )
    file = create_cluster(tmp_path / "c", plan)[1]
    config = load(file)
    assert (config.trainer, config.studies.code) == (plan.machine, tmp_path)
    again = tmp_path / "again.toml"
    again.write_text(render(config))
    assert load(again) == config
    assert load_study(file.parent / "study.toml") == plan.study
    assert plan.study.name == "my-task"


def test_generated_study_has_only_chosen_keys_and_round_timing(tmp_path: Path) -> None:
    [file] = create_cluster(tmp_path / "c", ClusterPlan(nodes=1))
    keys = [line.partition(" ")[0] for line in file.with_name("study.toml").read_text().splitlines() if "=" in line]
    assert keys == ["name", "name", "data", "deadline_s", "interval_s", "exchange", "trusted_sites"]


def test_pki_issues_certificate_from_csr_and_guards_against_duplicates(tmp_path: Path) -> None:
    _init(tmp_path / "c", "--nodes", 1)
    assert _pki("csr", "node1", tmp_path / "new").exit_code == 0
    assert stat.S_IMODE((tmp_path / "new" / "node.key").stat().st_mode) == 0o600
    issue = ["issue", "--ca", tmp_path / "c" / "ca", tmp_path / "new" / "node.csr"]
    result = _pki(*issue)
    assert result.exit_code == 0, result.output
    assert "node1, valid until" in result.output
    before = _contents(tmp_path)
    for again in (_pki(*issue), _pki("csr", "node1", tmp_path / "new")):
        assert (again.exit_code, again.stderr.count("\n")) == (1, 1)
        assert "never overwritten" in again.stderr
    assert _contents(tmp_path) == before
    _pki("csr", "node0", tmp_path / "stranger")
    request = tmp_path / "stranger" / "node.csr"
    refused = _pki("issue", "--ca", tmp_path / "c" / "ca", request)
    assert (refused.exit_code, refused.stderr.count("\n")) == (1, 1)
    assert "node0 has a valid certificate" in refused.stderr
    assert not request.with_suffix(".pem").exists()
    assert _pki("issue", "--renew", "--ca", tmp_path / "c" / "ca", request).exit_code == 0
    shown = _pki("show", "--config", tmp_path / "c" / "node0" / "node.toml")
    assert "CA of p2pfl: valid until" in shown.output
    assert "node0: valid until" in shown.output


def test_pki_issue_rejects_world_readable_ca_key(tmp_path: Path) -> None:
    create_cluster(tmp_path / "c", ClusterPlan(nodes=1))
    (tmp_path / "c" / "ca" / "ca.key").chmod(0o644)
    _pki("csr", "node1", tmp_path / "new")
    result = _pki("issue", "--ca", tmp_path / "c" / "ca", tmp_path / "new" / "node.csr")
    assert result.exit_code == 1
    assert "chmod 600" in result.stderr
    assert not (tmp_path / "new" / "node.pem").exists()


def test_pki_csr_with_invalid_node_name_writes_no_key(tmp_path: Path) -> None:
    assert _pki("csr", "10.0.0.1", tmp_path / "new").exit_code == 1
    assert list(tmp_path.iterdir()) == []


def test_pki_renew_replaces_old_csr_but_not_pending_renewal(tmp_path: Path) -> None:
    create_cluster(tmp_path / "c", ClusterPlan(nodes=1))
    file, tls = tmp_path / "c/node0/node.toml", tmp_path / "c/node0/tls"
    (tls / "node.csr").write_text("an old request")
    assert _pki("renew", "--config", file).exit_code == 0
    fresh = (tls / "node.csr").read_bytes()
    assert fresh.startswith(b"-----BEGIN CERTIFICATE REQUEST")
    again = _pki("renew", "--config", file)
    assert again.exit_code == 1
    assert "node.key.new: already exists" in again.stderr
    assert (tls / "node.csr").read_bytes() == fresh
