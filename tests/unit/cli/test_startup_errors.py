"""What a node can't start with: one clear sentence that says what to do, exit 1, and no stack trace."""

import os
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from appliance.cli import log_setup
from appliance.cli.main import main
from appliance.common.settings import Data, Machine, TaskSettings
from appliance.common.study import Study
from appliance.config import template
from appliance.config.cluster_init import ClusterPlan, create_cluster
from appliance.config.config import Config, load
from appliance.config.study_file import render_study
from appliance.pki.authority import Authority, certificate_pem, generate_key
from appliance.storage.files import lock_directory
from tests.ports import free_ports


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The configuration of a node of three that was never started. What ``run`` changes in its process is undone."""
    monkeypatch.setattr(log_setup, "configure_logging", lambda *_: None)
    before = {number: signal.getsignal(number) for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)}
    yield create_cluster(tmp_path / "cluster", ClusterPlan(nodes=3, base_port=free_ports(30)))[0]
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def config(file: Path) -> Config:
    return load(file)


def refusal(file: Path, command: str = "run", *more: str) -> str:
    """Run the node in this process; return the sentence with which it refuses."""
    ran = CliRunner().invoke(main, [command, *more, "--config", str(file)])
    assert ran.exit_code == 1, ran.output
    assert isinstance(ran.exception, SystemExit), ran.exception
    assert ran.stdout == ""
    assert ran.stderr.startswith("Error: ")
    assert ran.stderr.count("\n") == 1, f"more than one sentence: {ran.stderr}"
    return ran.stderr.removeprefix("Error: ").rstrip("\n")


@pytest.fixture
def without_ml_kem(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a cryptography that is built with an OpenSSL before 3.5."""
    monkeypatch.setattr("cryptography.hazmat.backends.openssl.backend.mlkem_supported", lambda: False)


@pytest.mark.usefixtures("without_ml_kem")
@pytest.mark.parametrize("command", ["run", "check"])
def test_hybrid_encryption_without_ml_kem(file: Path, config: Config, command: str) -> None:
    hybrid = msgspec.structs.replace(config.envelopes, seal="rsa+mlkem768")
    file.write_text(template.render(msgspec.structs.replace(config, envelopes=hybrid)))
    assert "the installed package cryptography has no ML-KEM" in refusal(file, command)


@pytest.mark.usefixtures("without_ml_kem")
def test_without_ml_kem_a_node_starts_and_warns_of_secure_aggregation(
    file: Path, config: Config, caplog: pytest.LogCaptureFixture
) -> None:
    warning = """can't take part in a study with privacy.exchange = "sum\""""
    assert warning in CliRunner().invoke(main, ["check", "--config", str(file)]).stdout
    with socket.create_server(("127.0.0.1", config.me.mesh_port)):  # ends the start after the check
        assert "is in use" in refusal(file)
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
def test_a_processor_that_is_too_old_for_numpy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cpuinfo: str, numpy: str, *, is_refused: bool
) -> None:
    (tmp_path / "cpuinfo").write_text(f"processor\t: 0\n{cpuinfo}\n")
    (tmp_path / "numpy.py").write_text(numpy)
    monkeypatch.setattr("appliance.cli.cpu_check.CPUINFO", tmp_path / "cpuinfo")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    ran = CliRunner().invoke(main, ["--version"])
    assert ran.exit_code == int(is_refused)
    assert ("x86-64-v2, and this one lacks popcnt, sse4_1, sse4_2, ssse3" in ran.output) == is_refused


def test_mesh_port_in_use(file: Path, config: Config) -> None:
    with socket.create_server(("127.0.0.1", config.me.mesh_port)):
        assert refusal(file) == (
            f"cluster.members.node0.mesh_port: port {config.me.mesh_port} is in use by another process; "
            "stop that one, or choose another port"
        )


def test_operator_port_in_use(file: Path, config: Config) -> None:
    with socket.create_server(("127.0.0.1", config.operator.port)):
        said = refusal(file)
    assert said.startswith(f"operator.port: 127.0.0.1:{config.operator.port} can't be opened")
    assert said.endswith("end what uses it or choose another port")


def test_state_folder_in_use(file: Path, config: Config) -> None:
    handle = lock_directory(config.state)
    try:
        assert refusal(file) == (
            f"{config.state} is used by another process; stop it, or give this node a folder of its own"
        )
    finally:
        os.close(handle)


def test_missing_certificate(file: Path, config: Config) -> None:
    config.identity.certificate.unlink()
    assert refusal(file) == (
        f"{config.identity.certificate}: is missing; p2pfl-node init makes it, or pki csr and pki issue do"
    )


def test_certificate_of_another_clusters_authority(file: Path, config: Config, tmp_path: Path) -> None:
    certificate = config.identity.certificate
    stranger = Authority.create("another")
    certificate.write_bytes(certificate_pem(stranger.issue("node0", generate_key().public_key())))
    assert "does not belong to the certificate" in refusal(file)
    other = create_cluster(tmp_path / "another", ClusterPlan(nodes=1))[0].parent
    shutil.copy(other / "tls" / "node.pem", certificate)
    shutil.copy(other / "tls" / "node.key", config.identity.private_key)
    assert refusal(file).startswith(f"{certificate}: a foreign certificate, not signed by the authority in ")


def test_certificate_of_another_node(file: Path) -> None:
    shutil.copytree(file.parents[1] / "node1" / "tls", file.parent / "tls", dirs_exist_ok=True)
    assert "is the certificate of node1, and this node is node0" in refusal(file)


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("[trainer]\nthreads = 0", "trainer.threads: must be a whole number >= 1"),
        ("[logging]\nlevel = 'loud'", 'logging.level: must be one of "debug", "info", "warning", "error"'),
    ],
)
def test_configuration_typo(file: Path, line: str, sentence: str) -> None:
    file.write_text(f"{file.read_text()}\n{line}\n")
    assert refusal(file) == f"{file}: {sentence}"


def test_state_folder_that_is_a_file(file: Path, config: Config) -> None:
    """As root no mode forbids writing; a file in the folder's place does, for everybody."""
    config.state.rmdir()
    config.state.write_text("not a folder")
    said = "a file lies where a folder must be"
    assert refusal(file) == (
        f"can't open {config.state / 'lock'}: {said}; remove it or correct the path in the configuration"
    )
    file.write_text(template.render(msgspec.structs.replace(config, state=config.state / "below")))
    assert said in refusal(file)


@pytest.mark.parametrize("command", ["check", "run"])
def test_raftos_that_is_not_installed(file: Path, config: Config, command: str) -> None:
    chosen = msgspec.structs.replace(config.consensus, engine="raftos", raftos_secret=file)
    members = {
        name: msgspec.structs.replace(member, consensus_port=member.mesh_port + 1)
        for name, member in config.cluster.members.items()
    }
    cluster = msgspec.structs.replace(config.cluster, members=members)
    file.write_text(template.render(msgspec.structs.replace(config, cluster=cluster, consensus=chosen)))
    assert refusal(file, command) == (
        'consensus.engine is "raftos", which is not installed: pip install --no-deps raftos==0.2.6, '
        "or remove the key, as it is unsafe (docs/internals/consensus.md)"
    )


TABLE = TaskSettings(name="tabular", options={"label": "x", "classes": ["a", "b"], "numbers": ["y"]})


@pytest.mark.parametrize(
    ("study", "machine", "data", "sentence"),
    [
        (Study("s", task=TaskSettings("anm")), Machine(), Data(), "task.name: there is no task anm; known are "),
        (Study("s"), Machine(device="cuda"), Data(), "trainer.device"),
        (Study("s", task=TABLE), Machine(), Data("table", Path("no.csv")), "no.csv can't be read (No such file"),
        (Study("s", initial="no.safetensors"), Machine(), Data(), "no.safetensors can't be read (No such file"),
        (Study("s", task=TaskSettings(data="x")), Machine(), Data(), "this site has no data called x"),
    ],
)
def test_what_cant_train(
    file: Path,
    config: Config,
    study: Study,
    machine: Machine,
    data: Data,
    sentence: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """``run`` starts all the same, and its status says this: the node is of use to the others."""
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    file.write_text(template.render(msgspec.structs.replace(config, trainer=machine, data={"digits": data})))
    tried = file.with_name("tried.toml")
    tried.write_text(render_study(study))
    assert sentence in refusal(file, "check", str(tried))
