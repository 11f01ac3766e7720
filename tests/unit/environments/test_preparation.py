"""Real pip builds a study's environment from wheels only, and a failure leaves the earlier state."""

import dataclasses
import fcntl
import functools
import hashlib
import http.server
import os
import pwd
import subprocess
import sysconfig
import threading
import venv
import zipfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.config.config import Config
from appliance.config.prepared import prepared_directory
from appliance.environments import pip_process, preparation
from appliance.environments.pinned_pip import PIP_VERSION
from appliance.environments.pip_process import PackageSource
from appliance.environments.pip_settings import index_variables
from appliance.environments.preparation import prepare_study, remove_environment, remove_unused
from appliance.protocol.settings import Cluster, Data, Identity, TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.prepared_environment import outdated_warning
from appliance.study_setup.prepared_weights import weights_directory
from appliance.trainer_jobs.site_python import prepared_config
from tests.unit.environments.wheels import write_wheel

pytestmark = pytest.mark.slow


def needing(**requirements):
    options = {"script": "train.py"}
    task = TaskSettings("script", data="rows", options=options, bundle=compute_digest(b"x"), requirements=requirements)
    return Study(name="study", task=task)


def changed(study, **fields):
    return replace(study, task=replace(study.task, **fields))


def run(python, code):
    return subprocess.run([python, "-I", "-c", code], capture_output=True, text=True, check=True).stdout.strip()


class Site:
    """A site whose dataset has an interpreter without pip, as the RPM's, and with a stand-in for PyTorch."""

    def __init__(self, directory):
        self.base = directory / "base"
        self.wheels = directory / "wheels"
        venv.create(self.base, symlinks=True)
        self.libraries = Path(sysconfig.get_path("purelib", "venv", vars={"base": str(self.base)}))
        self.add_to_base("torch", "2.0+gpu")
        self.config = Config(
            node="a",
            cluster=Cluster(name="c", members={}),
            identity=Identity(ca=Path(), certificate=Path(), private_key=Path()),
            state=directory / "state",
            data={"rows": Data(python=self.base / "bin/python")},
        )
        self.prepared = prepared_directory(self.config)

    def add_to_base(self, name, version):
        with zipfile.ZipFile(write_wheel(self.base / "wheels", name, version)) as wheel:
            wheel.extractall(self.libraries)

    def prepare(self, study, weights=()):
        return prepare_study(self.config, study, PackageSource(wheels=self.wheels), weights)

    def python(self, study):
        return prepared_config(self.config, study).data["rows"].python

    def is_unprepared(self):
        return [path.name for path in self.prepared.rglob("*")] == ["lock"]


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.fixture
def server(tmp_path):
    """An index on loopback, which lists the paths that it is asked for."""

    class Handler(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *_):
            server.requests.append(self.path)

    handler = functools.partial(Handler, directory=tmp_path / "index")
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        server.requests = []
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_studies_get_their_own_versions_and_the_sites_pytorch(site):
    site.add_to_base("toy", "0.5")
    write_wheel(site.wheels, "torch", "9.0")
    wheel = write_wheel(site.wheels, "toy", "1.0", requires=["torch>=2"])
    write_wheel(site.wheels, "toy", "2.0")
    first = needing(toy="1.0", torch="9.0")
    second = needing(toy="2.0")

    [package] = site.prepare(first).environment.record.packages
    assert package.sha256 == hashlib.sha256(wheel.read_bytes()).hexdigest()
    assert site.prepare(second).has_changed
    assert not site.prepare(first).has_changed

    versions = "import toy, torch; print(toy.VERSION, torch.VERSION)"
    assert run(site.python(first), versions) == "1.0 2.0+gpu"
    assert run(site.python(second), versions) == "2.0 2.0+gpu"
    assert run(site.base / "bin/python", versions) == "0.5 2.0+gpu"
    assert site.python(changed(first, bundle=None, code=compute_digest(b"x"))) == site.base / "bin/python"

    [removed] = remove_unused(site.config, [second.task])
    assert not removed.exists()
    assert site.python(first) == site.base / "bin/python"
    assert site.python(second).exists()

    assert remove_environment(site.config, second.task)
    assert site.python(second) == site.base / "bin/python"


def test_missing_version_gives_way_to_the_sites_or_the_nearest_unless_it_is_pinned(site, caplog):
    site.add_to_base("own", "0.5")
    for version in ("1.9", "2.0.4", "2.1", "3.0"):
        write_wheel(site.wheels, "toy", version)
    study = needing(own="1.0", toy="2.0.3")

    site.prepare(study)
    assert run(site.python(study), "import own, toy; print(own.VERSION, toy.VERSION)") == "0.5 2.0.4"
    own, toy = [record.getMessage() for record in caplog.records]
    assert "own" in own
    assert "2.0.3" in toy
    with pytest.raises(OperatorError, match="toy"):
        site.prepare(changed(needing(), packages={"toy": "2.0.3"}))


@pytest.mark.release
def test_version_that_needs_another_pytorch_gives_way(site):
    write_wheel(site.wheels, "toy", "1.0")
    write_wheel(site.wheels, "toy", "2.0", requires=["torch>=9"])
    [package] = site.prepare(needing(toy="2.0")).environment.record.packages
    assert package.version == "1.0"


def test_absent_package_is_an_error_but_the_weights_are_installed(site, tmp_path):
    (tmp_path / "model").write_text("x")
    study = changed(needing(toy="1.0"), files={"model": compute_digest(b"x")})
    with pytest.raises(OperatorError, match=r"toy.*pip wheel"):
        site.prepare(study, [tmp_path / "model"])
    assert (weights_directory(study.task, site.prepared) / "model").exists()


@pytest.mark.release
def test_site_with_all_packages_gets_no_environment(site):
    assert site.prepare(needing(torch="2.0")) == (None, False, False)


@pytest.mark.release
def test_changed_base_is_reported_and_the_environment_is_rebuilt(site):
    write_wheel(site.wheels, "toy", "1.0")
    study = needing(toy="1.0")
    site.prepare(study)
    assert not outdated_warning(site.python(study), "study")

    site.add_to_base("other", "1.0")
    assert outdated_warning(site.python(study), "study")
    assert site.prepare(study).has_changed
    assert not outdated_warning(site.python(study), "study")


def test_wheel_runs_nothing_and_supplies_no_command(site, tmp_path):
    marker = tmp_path / "has-run"
    files = {"toy.pth": f"import os; os.mkdir({str(marker)!r})\n", "toy-1.0.data/scripts/python": "#!/bin/sh\n"}
    write_wheel(site.wheels, "toy", "1.0", files=files)
    launcher = site.base / "bin/torchrun"
    launcher.write_text(f"#!{site.base}/bin/python\nimport toy; print(toy.VERSION)\n")
    launcher.chmod(0o755)

    python = site.prepare(needing(toy="1.0")).environment.python
    assert not marker.exists()
    assert python.resolve() == (site.base / "bin/python").resolve()
    assert subprocess.run([python.with_name("torchrun")], capture_output=True, check=True).stdout == b"1.0\n"
    assert marker.exists()


@pytest.mark.ci_cases("other-pytorch")
@pytest.mark.parametrize(
    "wheel",
    [{"requires": ["absent"]}, {"requires": ["torch>=9"]}, {"files": {"torch/__init__.py": ""}}],
    ids=["missing", "other-pytorch", "replaces-pytorch"],
)
def test_unusable_wheel_leaves_nothing(site, wheel):
    write_wheel(site.wheels, "torch", "9.0")
    write_wheel(site.wheels, "toy", "1.0", **wheel)
    with pytest.raises(OperatorError, match=r"absent|torch") as raised:
        site.prepare(needing(toy="1.0"))
    assert str(raised.value).isprintable()
    assert site.is_unprepared()


@pytest.mark.release
def test_wrong_weights_leave_no_environment(site, tmp_path):
    write_wheel(site.wheels, "toy", "1.0")
    (tmp_path / "weights").mkdir()
    (tmp_path / "weights/model").write_text("other")
    with pytest.raises(OperatorError, match="--weights"):
        site.prepare(changed(needing(toy="1.0"), files={"model": compute_digest(b"x")}), [tmp_path / "weights"])
    assert site.is_unprepared()


def test_url_of_a_dependency_is_not_fetched(site, server, tmp_path):
    wheel = write_wheel(tmp_path / "index", "remote", "1.0")
    write_wheel(site.wheels, "toy", "1.0", requires=[f"remote @ {server.url}/{wheel.name}"])
    with pytest.raises(OperatorError, match="URL"):
        site.prepare(needing(toy="1.0"))
    assert server.requests == []


@pytest.mark.release
def test_sites_index_gives_only_wheels(site, server, tmp_path, monkeypatch):
    write_wheel(tmp_path / "index/toy", "toy", "1.0")
    (tmp_path / "index/toy/toy-2.0.tar.gz").touch()
    settings = tmp_path / "pip.conf"
    settings.write_text(f"[global]\nindex_url = {server.url}\nno-binary = :all:\n")
    monkeypatch.setattr("appliance.environments.pip_settings._configuration_files", lambda: [settings])
    monkeypatch.setattr(os, "environ", {})

    source = PackageSource(variables=index_variables(""))
    [package] = prepare_study(site.config, needing(toy=""), source, []).environment.record.packages
    assert package.version == "1.0"


def test_index_option_replaces_the_sites_sources_and_takes_no_password(monkeypatch):
    environment = {"PIP_CONFIG_FILE": os.devnull, "PIP_EXTRA_INDEX_URL": "http://other", "PIP_CERT": "ca", "TOKEN": "x"}
    monkeypatch.setattr(os, "environ", environment)
    assert index_variables("http://index") == {"PIP_CERT": "ca", "PIP_INDEX_URL": "http://index"}
    with pytest.raises(OperatorError, match="--index-url"):
        index_variables("http://user:password@index")


def test_second_command_is_refused_and_leftovers_are_removed(site):
    leftover = site.prepared / "staging/killed"
    leftover.mkdir(parents=True)
    with (site.prepared / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(OperatorError):
            site.prepare(needing())
    assert leftover.exists()

    site.prepare(needing())
    assert site.is_unprepared()


def test_installed_node_refuses_an_interpreter_that_a_service_owns(site, monkeypatch):
    monkeypatch.setattr(preparation, "INSTALLED_PREPARED_DIR", site.prepared)
    monkeypatch.setattr(preparation, "TRAINER_USER", pwd.getpwuid(os.geteuid()).pw_name)
    with pytest.raises(OperatorError, match="owns"):
        site.prepare(needing(toy="1.0"))


def publish(site, server, tmp_path):
    """Return an index with the site's wheels, which also serves their metadata (PEP 658)."""
    for wheel in site.wheels.iterdir():
        name, version, *_ = wheel.name.split("-")
        project = tmp_path / "index" / name.lower()
        project.mkdir(parents=True, exist_ok=True)
        (project / wheel.name).write_bytes(wheel.read_bytes())
        with zipfile.ZipFile(wheel) as archive:
            (project / f"{wheel.name}.metadata").write_bytes(archive.read(f"{name}-{version}.dist-info/METADATA"))
        digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
        with (project / "index.html").open("a") as page:
            page.write(f'<a href="{wheel.name}#sha256={digest}" data-dist-info-metadata="true">{wheel.name}</a>')
    return PackageSource(variables={"PIP_INDEX_URL": server.url})


def installed(preparation):
    return {package.name: package.version for package in preparation.environment.record.packages}


def test_sites_own_pip_never_runs_and_names_and_extras_match_in_any_spelling(site, server, tmp_path):
    (site.libraries / "pip.py").write_text("raise SystemExit(1)")
    write_wheel(site.wheels, "SimpleToy", "2.0", extras=["fast_path"], requires=['fast; extra == "fast_path"'])
    write_wheel(site.wheels, "fast", "1.0")
    study = needing(**{"SimpleToy[fast_path]": "2.0"})

    result = prepare_study(site.config, study, publish(site, server, tmp_path), ())

    assert installed(result) == {"simpletoy": "2.0", "fast": "1.0"}


UNUSABLE_WHEELS = pytest.mark.parametrize(
    ("defect", "cause"), [({"requires": ["other>=1.0.*"]}, "other>=1.0.*"), ({"metadata_version": "2.1"}, "'2.1'")]
)


@UNUSABLE_WHEELS
def test_only_listed_wheel_that_pip_rejects_is_tried_once_and_shows_the_cause(site, server, tmp_path, defect, cause):
    write_wheel(site.wheels, "toy", "2.0", **defect)

    with pytest.raises(OperatorError) as raised:
        prepare_study(site.config, needing(toy="2.0"), publish(site, server, tmp_path), ())

    assert cause in str(raised.value)
    assert server.requests.count("/toy/") == 1


@UNUSABLE_WHEELS
def test_wheel_that_pip_rejects_gives_way_to_another_with_the_cause(site, server, tmp_path, caplog, defect, cause):
    write_wheel(site.wheels, "toy", "2.0", **defect)
    write_wheel(site.wheels, "toy", "1.0")

    result = prepare_study(site.config, needing(toy="2.0"), publish(site, server, tmp_path), ())

    assert installed(result) == {"toy": "1.0"}
    assert cause in " ".join(caplog.text.split())


def test_other_installed_pip_only_fetches_the_pinned_wheel(site, monkeypatch):
    other = dataclasses.replace(pip_process.find_installed_pip(), version="99")
    monkeypatch.setattr(pip_process, "find_installed_pip", lambda: other)
    write_wheel(site.wheels, "toy", "1.0")
    with pytest.raises(OperatorError) as raised:
        site.prepare(needing(toy="1.0"))
    assert f"pip=={PIP_VERSION}" in raised.value.command

    sources = (other.directory / "pip").rglob("*")
    files = {
        str(file.relative_to(other.directory)): file.read_bytes() for file in sources if file.suffix in (".py", ".pem")
    }
    wheel = write_wheel(site.wheels, "pip", PIP_VERSION, files=files)
    with pytest.raises(OperatorError):  # its digest differs
        site.prepare(needing(toy="1.0"))

    monkeypatch.setattr(pip_process, "PIP_SHA256", hashlib.sha256(wheel.read_bytes()).hexdigest())
    assert installed(site.prepare(needing(toy="1.0"))) == {"toy": "1.0"}
