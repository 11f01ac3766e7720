"""docs/operations/containers.md works as written, in real containers on three machines, and the containers are
isolated.

The images are built on a locally bootstrapped Debian, because a test can't rely on a registry. Their packages are
wheels that pip downloads first. If pip does not know PyTorch's CPU index, set PIP_EXTRA_INDEX_URL as for
``make setup``.

This takes up to 15 minutes, so only ``make test-release`` runs it.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.machines import EACH, ROOT, Machine, blocks, machines

PAGE = "operations/containers.md"
HOSTS = ("10.0.0.11", "10.0.0.12", "10.0.0.13")
TOOLS = ("podman", "runc", "mmdebstrap", "ip")
MISSING = [tool for tool in TOOLS if shutil.which(tool) is None]
PREPARE = """
{python} -m pip install --quiet --target {folder}/compose podman-compose==1.6.0
for part in build core trainer; do
    {python} -m pip download --quiet --no-deps --require-hashes --python-version 3.11 --dest {folder}/wheels \\
        -r packaging/rpm/$part-3.11.lock
done
mirror=$(apt-get indextargets --format '$(REPO_URI)' | head -n 1)
mmdebstrap --mode=root --variant=essential --include=python3.11-venv,libstdc++6 bookworm {folder}/base.tar \\
    "deb $mirror bookworm main"
"""
PODMAN = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
"""
"""Podman's default ulimits may exceed the host's, and its default runtime, crun, rejects some cgroup mounts."""
STORAGE = """\
[storage]
driver = "overlay"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
[storage.options]
additionalimagestores = ["{folder}/images"]
"""
SETUP = """
for folder in /run /dev/shm /var/lib/containers; do
    mkdir -p $folder
    mount -t tmpfs tmpfs $folder
done
mount -t cgroup2 cgroup /sys/fs/cgroup
if [ ! -s /sys/fs/cgroup/cgroup.controllers ]; then  # this machine has version 1
    mount -t tmpfs cgroup /sys/fs/cgroup
    for name in $(cut -d: -f2 /proc/self/cgroup | grep -v =); do
        mkdir /sys/fs/cgroup/$name
        mount -t cgroup -o $name cgroup /sys/fs/cgroup/$name
    done
fi
export CONTAINERS_CONF={folder}/containers.conf CONTAINERS_STORAGE_CONF={folder}/storage.conf
export PATH={folder}/compose/bin:$PATH PYTHONPATH={folder}/compose
cd $ROOT
"""
"""Gives each machine its own podman state, except images, and remounts the cgroups that a network namespace hides."""

REQUIRE_APPROVAL = """
sed -i 's/^accept = .*/accept = "ask"/; /^first = /d' config/node.toml
podman-compose restart
"""
START_STUDY = """
cat >config/digits.toml <<'END'
name = "digits"
task = { name = "ann", data = "digits" }
rounds = { interval_s = 5 }
END
p2pfl-node study start digits.toml
"""
ADD_TABLE = """
{ echo debt,repaid; seq -f %g.5,yes 100; } >data/old.csv
cat >>config/node.toml <<'END'
[data.loans]
source = "table"
path = "/var/lib/p2pfl-trainer/old.csv"
END
p2pfl-node reload
"""
CHANGE_TABLE = """
{ echo income,repaid; seq -f %g.5,yes 100; } >data/loans.csv
sed -i s/old.csv/loans.csv/ config/node.toml
p2pfl-node reload
"""
"""Like many editors, sed replaces the file."""
START_ANALYSIS = """
cat >config/incomes.toml <<'END'
name = "incomes"
privacy = { exchange = "sum" }
[task]
name = "statistics"
kind = "analysis"
data = "loans"
options = { numbers = ["income"], analyses = [{ method = "summary" }] }
END
p2pfl-node study start incomes.toml
"""
FOUND_CONSORTIUM = """
p2pfl-node member create bank --host 10.0.0.11
fingerprint=$(p2pfl-node member found loans bank.member.json | sed -n 's/^ *fingerprint *//p' | tail -n 1)
p2pfl-node member join loans.cluster.json --data digits --fingerprint "$fingerprint"
cat >compose.override.yaml <<'END'
services:
  trainer:
    volumes:
      - ./config/cluster.json:/etc/p2pfl-node/cluster.json:ro,z
      - ./config/bank.member.json:/etc/p2pfl-node/bank.member.json:ro,z
END
"""
"""The manual of 0.5 prescribed this override, so sites still have it."""
TRAIN_ALONE = """
cat >config/{study}.toml <<'END'
name = "{study}"
task.name = "ann"
task.data = "digits"
rounds.last = 1
privacy.exchange = "sealed"
privacy.trusted_sites = true
END
p2pfl-node study start {study}.toml --wait
"""
ADD_KEYS = """
p2pfl-node pki renew
p2pfl-node member create bank --host 10.0.0.11 --replace
"""

pytestmark = [
    pytest.mark.release,
    pytest.mark.alone,
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
    pytest.mark.skipif(bool(MISSING), reason=f"{', '.join(MISSING)} missing"),
]


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Build the images with the page's commands; yield the directory with the images and podman's settings."""
    folder = tmp_path_factory.mktemp("images")
    environment = {**os.environ, "HOME": str(folder), "CONTAINERS_CONF": f"{folder}/containers.conf"}

    def sh(script: str) -> None:
        # What podman mounts meanwhile is gone with the namespace.
        command = ["unshare", "--mount", "bash", "-euc", script]
        result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"

    (folder / "containers.conf").write_text(PODMAN)
    (folder / "pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    try:
        sh(PREPARE.format(python=sys.executable, folder=folder))
        built = f"--root {folder}/images --runroot {folder}/run"
        sh(f"podman {built} import {folder}/base.tar localhost/debian")
        wheels = f"--volume {folder}/wheels:/wheels:ro --volume {folder}/pip.conf:/etc/pip.conf:ro --network none"
        build = f"podman {built} build {wheels} --build-arg BASE=localhost/debian --build-arg PYTHON_RELEASE=3.11"
        sh(blocks(PAGE)[0][1].replace("podman build", build))
        (folder / "storage.conf").write_text(STORAGE.format(folder=folder))
        yield folder
    finally:
        shutil.rmtree(folder)


@pytest.mark.timeout(1800)
def test_containers_page_runs_three_isolated_sites(images: Path, tmp_path: Path) -> None:
    with _podman_machines(images, tmp_path, HOSTS) as hosts:
        sites = list(hosts.values())
        _follow_the_page(hosts)
        _check_isolation(sites[1])
        _check_secrets_unreadable(sites[1])
        _check_restart_after_kill(sites[1])
        _check_approval_required(sites)
        _check_reload(sites)
        _check_publication(sites[0], sites[2])
        _check_clean_stop(sites[1])


@pytest.mark.timeout(1800)
def test_consortium_member_runs_with_and_without_override_and_hides_its_keys(images: Path, tmp_path: Path) -> None:
    build = blocks(PAGE)[0][1]
    [function] = [commands for _, commands in blocks(PAGE) if commands.startswith("p2pfl-node()")]

    with _podman_machines(images, tmp_path, HOSTS[:1]) as hosts:
        [site] = hosts.values()
        _run(site, build.replace("podman build ", "true "))
        _run(site, function)
        _run(site, _first_block(PAGE, "## Found a consortium"))
        _run(site, FOUND_CONSORTIUM)
        _start_and_train(site, "with-override")

        _run(site, "podman-compose down; rm compose.override.yaml")
        _start_and_train(site, "without-override")

        _run(site, ADD_KEYS)
        _check_secrets_unreadable(site)


@contextlib.contextmanager
def _podman_machines(images: Path, folder: Path, addresses: Sequence[str]) -> Iterator[dict[str, Machine]]:
    with machines(folder, addresses) as hosts:
        for site in hosts.values():
            _run(site, SETUP.format(folder=images))
        try:
            yield hosts
        finally:
            for site in hosts.values():
                _run(site, "podman rm --all --force --time 0 || true")


def _first_block(page: str, heading: str) -> str:
    """Return the first block of commands below a heading."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    section = text.partition(heading)[2]
    return section.partition("```sh\n")[2].partition("\n```")[0]


def _start_and_train(site: Machine, study: str) -> None:
    _run(site, "podman-compose up -d")
    _wait_until(site, "p2pfl-node status", "leader")
    _run(site, TRAIN_ALONE.format(study=study))


def _follow_the_page(hosts: dict[str, Machine]) -> None:
    for where, commands in blocks(PAGE):
        for site in hosts.values() if where == EACH else [hosts[where]]:
            if commands.startswith("p2pfl-node status"):
                _wait_until(site, "p2pfl-node status", "Cluster is healthy")
            # The images are there already.
            _run(site, commands.replace("podman build ", "true "))
    _wait_until(hosts[HOSTS[0]], "p2pfl-node model list", " 3/3 ")


def _run(site: Machine, commands: str) -> str:
    # Otherwise podman would consume the following commands from stdin.
    return site.run(f"{{\n{commands}\n}} </dev/null", within_s=180)


def _wait_until(site: Machine, command: str, expected: str) -> None:
    until(
        lambda: expected in _run(site, f"{command} || true"), f"{command} prints {expected!r}", within_s=180, every_s=1
    )


def _container_root(site: Machine, service: str) -> Path:
    """Return the host path of a container's root file system."""
    return Path(f"/proc/{_container_pid(site, service)}/root")


def _container_pid(site: Machine, service: str) -> int:
    return int(_run(site, f"podman inspect --format '{{{{.State.Pid}}}}' my-site_{service}_1").split()[-1])


def _check_isolation(site: Machine) -> None:
    _run(site, "echo 1,2 >data/loans.csv")
    node, trainer = _container_root(site, "node"), _container_root(site, "trainer")
    assert (trainer / "var/lib/p2pfl-trainer/loans.csv").exists()
    assert not (node / "var/lib/p2pfl-trainer").exists()
    assert (node / "etc/p2pfl-node/tls/node.key").exists()
    assert {path.name for path in (trainer / "var/lib/p2pfl-node").iterdir()} == {"site"}
    assert "eth0" in (node.parent / "net/dev").read_text()
    devices = (trainer.parent / "net/dev").read_text().splitlines()[2:]
    assert [line.split(":")[0].strip() for line in devices] == ["lo"]
    # As an old podman-compose would start it.
    assert "must not have a network" in _run(
        site, "podman run --rm --network host localhost/p2pfl-trainer 2>&1 || true"
    )
    # Even the directory's owner can't write an approval.
    output = _run(site, "podman-compose exec -T node touch /etc/p2pfl-node/approved/x 2>&1 || true")
    assert "Read-only file system" in output


def _check_secrets_unreadable(site: Machine) -> None:
    _run(site, "p2pfl-node backup node.zip")
    keys = _run(site, "(cd config && grep -rl 'PRIVATE KEY')").split()
    assert keys

    for secret in [*keys, "node.zip"]:
        output = _run(site, f"podman-compose exec -T trainer wc -c {secret} 2>&1 || true")
        assert f"{secret}: Permission denied" in output


def _check_restart_after_kill(site: Machine) -> None:
    before = _container_pid(site, "node")
    os.kill(before, signal.SIGKILL)
    until(lambda: _container_pid(site, "node") not in {0, before}, "another process", within_s=60, every_s=0.5)
    _wait_until(site, "p2pfl-node status", "Cluster is healthy")


def _check_approval_required(sites: Sequence[Machine]) -> None:
    for site in sites:
        _run(site, REQUIRE_APPROVAL)
    first, *others = sites
    _wait_until(first, "p2pfl-node study stop ann", "stopped the study")
    _run(first, START_STUDY)
    for site in others:
        assert "it has not approved the study" in _run(site, "p2pfl-node study show digits")
        _run(site, "p2pfl-node study approve digits")
    _wait_until(first, "p2pfl-node model list --study digits", " 3/3 ")
    _run(first, "podman-compose exec -T trainer p2pfl-node check digits.toml")
    _run(first, "p2pfl-node study stop digits")


def _check_reload(sites: Sequence[Machine]) -> None:
    """Run an analysis of a column that only the changed table has."""
    trainers = [_container_pid(site, "trainer") for site in sites]
    for site in sites:
        _run(site, ADD_TABLE)
        _run(site, CHANGE_TABLE)

    first, *others = sites
    _run(first, START_ANALYSIS)
    for site in others:
        _run(site, "p2pfl-node study approve incomes")
    _wait_until(first, "p2pfl-node study list | grep ^incomes", "finished")
    assert [_container_pid(site, "trainer") for site in sites] == trainers


def _check_publication(site: Machine, reader: Machine) -> None:
    commands = _first_block("reference/deployment.md", "### Publish a description from a container")
    publish = commands.replace("--rm", "--rm -T")

    _run(site, f"{publish} --yes")
    _wait_until(reader, "p2pfl-node data list loans", "income")

    _run(site, publish.replace("data publish", "data withdraw"))
    assert "loans" not in _run(site, "ls config/published")


def _check_clean_stop(site: Machine) -> None:
    _run(site, "podman-compose stop")
    statuses = _run(site, "podman ps --all --format '{{.Names}} {{.Status}}'").splitlines()
    assert [line.split(" ")[:3] for line in sorted(statuses)] == [
        [f"my-site_{service}_1", "Exited", "(0)"] for service in ("node", "trainer")
    ]
