"""Startup errors: one line with a remedy, exit code 1, and no stack trace."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.cli.shared import log_setup
from appliance.cluster.pki.authority import Authority, certificate_pem, generate_key
from appliance.config import template
from appliance.config.config import Config, load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.study_file import render_study
from appliance.system.files import lock_directory
from tests.ports import free_ports

pytestmark = pytest.mark.slow


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The configuration file of a new node in a three-node cluster. Restores the signal handlers afterwards."""
    monkeypatch.setattr(log_setup, "configure_logging", lambda *_: None)
    before = {number: signal.getsignal(number) for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)}
    yield create_cluster(tmp_path / "cluster", ClusterPlan(nodes=3, base_port=free_ports(30)))[0]
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def config(file: Path) -> Config:
    return load(file)


def startup_error(file: Path, command: str = "run", *args: str) -> str:
    """Run a command in this process, and return its one-line error."""
    result = CliRunner().invoke(main, [command, *args, "--config", str(file)])
    assert result.exit_code == 1, result.output
    assert isinstance(result.exception, SystemExit), result.exception
    assert result.stdout == ""
    assert result.stderr.startswith("Error: ")
    assert result.stderr.count("\n") == 1, f"more than one line: {result.stderr}"
    return result.stderr.removeprefix("Error: ").rstrip("\n")


@pytest.fixture
def without_ml_kem(monkeypatch: pytest.MonkeyPatch) -> None:
    """Imitate a ``cryptography`` package built with OpenSSL older than 3.5."""
    monkeypatch.setattr("cryptography.hazmat.backends.openssl.backend.mlkem_supported", lambda: False)


@pytest.mark.usefixtures("without_ml_kem")
@pytest.mark.parametrize("command", ["run", "check"])
def test_hybrid_encryption_fails_without_ml_kem(file: Path, config: Config, command: str) -> None:
    hybrid = msgspec.structs.replace(config.envelopes, seal="rsa+mlkem768")
    file.write_text(template.render(msgspec.structs.replace(config, envelopes=hybrid)))
    assert "lacks ML-KEM" in startup_error(file, command)


@pytest.mark.usefixtures("without_ml_kem")
def test_without_ml_kem_a_node_starts_and_warns_of_secure_aggregation(
    file: Path, config: Config, caplog: pytest.LogCaptureFixture
) -> None:
    warning = 'privacy.exchange = "sum"'
    assert warning in CliRunner().invoke(main, ["check", "--config", str(file)]).stdout
    with socket.create_server(("127.0.0.1", config.me.mesh_port)):  # aborts startup after the check
        assert "is in use" in startup_error(file)
    assert warning in caplog.text


@pytest.mark.parametrize(
    ("cpuinfo", "numpy", "is_refused"),
    [
        ("flags\t\t: fpu sse2 pni cx16 lahf_lm", "import os; os.kill(os.getpid(), 9)", True),
        ("flags\t\t: fpu sse2 pni cx16 lahf_lm", "", False),
        ("flags\t\t: pni cx16 lahf_lm popcnt ssse3 sse4_1 sse4_2", "raise SystemExit(1)", False),
        ("Features\t: fp asimd", "raise SystemExit(1)", False),
    ],
    ids=["old processor", "old processor and a NumPy for it", "x86-64-v2", "ARM"],
)
def test_cli_exits_with_error_if_cpu_is_too_old_for_numpy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cpuinfo: str, numpy: str, *, is_refused: bool
) -> None:
    (tmp_path / "cpuinfo").write_text(f"processor\t: 0\n{cpuinfo}\n")
    (tmp_path / "numpy.py").write_text(numpy)
    monkeypatch.setattr("appliance.cli.cpu_check.CPUINFO", tmp_path / "cpuinfo")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    result = CliRunner().invoke(main, ["--version"])
    assert result.exit_code == int(is_refused)
    assert ("x86-64-v2, and this one lacks popcnt, sse4_1, sse4_2, ssse3" in result.output) == is_refused


@pytest.mark.parametrize(("platform", "command"), [("darwin", "demo"), ("win32", "pki")])
def test_cli_exits_with_one_line_on_other_systems_but_client_imports(platform: str, command: str) -> None:
    script = (
        f"import sys; sys.platform = {platform!r}; sys.modules.update(fcntl=None, grp=None, pwd=None); "
        "import p2pfl_node; print('imported'); import p2pfl_node.__main__"
    )
    result = subprocess.run([sys.executable, "-c", script, command], capture_output=True, text=True, check=False)
    (message,) = result.stderr.splitlines()
    assert (result.returncode, result.stdout) == (1, "imported\n")
    assert "Linux" in message


def test_cli_allows_pki_on_another_unix() -> None:
    script = "import sys; sys.platform = 'darwin'; import appliance.cli"
    subprocess.run([sys.executable, "-c", script, "pki"], check=True)


def test_run_fails_if_mesh_port_is_in_use(file: Path, config: Config) -> None:
    with socket.create_server(("127.0.0.1", config.me.mesh_port)):
        assert startup_error(file).startswith(f"cluster.members.node0.mesh_port: port {config.me.mesh_port} is in use")


def test_run_fails_if_operator_port_is_in_use(file: Path, config: Config) -> None:
    with socket.create_server(("127.0.0.1", config.operator.port)):
        text = startup_error(file)
    assert text.startswith(f"operator.port: can't listen on 127.0.0.1:{config.operator.port} ")
    assert text.endswith("choose another port")


def test_run_fails_if_state_directory_is_locked(file: Path, config: Config) -> None:
    handle = lock_directory(config.state)
    try:
        assert startup_error(file).startswith(f"{config.state} is in use by another process")
    finally:
        os.close(handle)


def test_run_fails_if_certificate_is_missing(file: Path, config: Config) -> None:
    config.identity.certificate.unlink()
    message = startup_error(file)
    assert message.startswith(f"{config.identity.certificate}: is missing")
    assert "p2pfl-node init" in message


def test_run_rejects_certificate_from_another_ca(file: Path, config: Config, tmp_path: Path) -> None:
    certificate = config.identity.certificate
    other_ca = Authority.create("another")
    certificate.write_bytes(certificate_pem(other_ca.issue("node0", generate_key().public_key())))
    assert "does not match the certificate" in startup_error(file)
    other = create_cluster(tmp_path / "another", ClusterPlan(nodes=1))[0].parent
    shutil.copy(other / "tls" / "node.pem", certificate)
    shutil.copy(other / "tls" / "node.key", config.identity.private_key)
    assert startup_error(file).startswith(f"{certificate}: this certificate is not signed by the CA")


def test_run_rejects_certificate_of_another_node(file: Path) -> None:
    shutil.copytree(file.parents[1] / "node1" / "tls", file.parent / "tls", dirs_exist_ok=True)
    assert "certificate of node1, but this node is node0" in startup_error(file)


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("[trainer]\nthreads = 0", "trainer.threads: must be an integer >= 1"),
        ("[logging]\nlevel = 'loud'", 'logging.level: must be one of "debug", "info", "warning", "error"'),
    ],
)
def test_run_rejects_invalid_config_value(file: Path, line: str, sentence: str) -> None:
    file.write_text(f"{file.read_text()}\n{line}\n")
    assert startup_error(file) == f"{file}: {sentence}"


def test_run_fails_if_state_path_is_a_file(file: Path, config: Config) -> None:
    """Uses a file in place of the directory, because permission bits do not stop root."""
    config.state.rmdir()
    config.state.write_text("not a folder")
    text = "expected a directory but found a file"
    assert f"{config.state / 'lock'}: {text}" in startup_error(file)
    file.write_text(template.render(msgspec.structs.replace(config, state=config.state / "below")))
    assert text in startup_error(file)


def test_raftos_engine_fails_if_package_is_not_installed(file, config, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "raftos", None)
    consensus = msgspec.structs.replace(config.consensus, engine="raftos", raftos_secret=file)
    members = {
        name: msgspec.structs.replace(member, consensus_port=member.mesh_port + 1)
        for name, member in config.cluster.members.items()
    }
    cluster = msgspec.structs.replace(config.cluster, members=members)
    file.write_text(template.render(msgspec.structs.replace(config, cluster=cluster, consensus=consensus)))
    message = startup_error(file, "check")
    assert message.startswith('consensus.engine is "raftos"')
    assert "pip install --no-deps raftos==0.2.6" in message


TABLE = TaskSettings(name="tabular", options={"label": "x", "classes": ["a", "b"], "numbers": ["y"]})


@pytest.mark.parametrize(
    ("study", "machine", "data", "sentence"),
    [
        (Study("s", task=TaskSettings("anm")), Machine(), Data(), "task.name: there is no task anm"),
        (Study("s"), Machine(device="cuda"), Data(), "trainer.device"),
        (Study("s", task=TABLE), Machine(), Data("table", Path("no.csv")), "no.csv can't be read (No such file"),
        (Study("s", initial="no.safetensors"), Machine(), Data(), "no.safetensors can't be read (No such file"),
        (Study("s", task=TaskSettings(data="x")), Machine(), Data(), "this site has no data called x"),
    ],
)
def test_check_reports_why_study_cannot_train_at_this_site(
    file: Path,
    config: Config,
    study: Study,
    machine: Machine,
    data: Data,
    sentence: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """``run`` starts regardless and reports the error in its status: the node is still useful to its peers."""
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    file.write_text(template.render(msgspec.structs.replace(config, trainer=machine, data={"digits": data})))
    study_file = file.with_name("tried.toml")
    study_file.write_text(render_study(study))
    assert sentence in startup_error(file, "check", str(study_file))
