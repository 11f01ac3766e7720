"""``study new`` records the packages that a bundle needs."""

import json
import re
import sys
import tomllib
import venv
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from appliance.cli.shared.bundles import require_local_bundle
from appliance.common.errors import OperatorError
from appliance.common.ids import short_digest
from appliance.config.config import load
from appliance.drafting.imported_modules import OWN_PACKAGES, find_imports
from appliance.drafting.requirements_file import read_named_packages
from appliance.protocol.requirements import normalize_name
from appliance.readiness.assessment import assess_readiness
from appliance.readiness.request import Depth, ReadinessRequest, StudyStart
from appliance.study_setup.study_file import load_study
from appliance.trainer_jobs.local_site import LocalSite
from tests.unit.drafting.new_weights_helpers import CONFIG, make_cluster, new, run, write
from tests.unit.environments.wheels import write_wheel

ALL_CONFIGS = [f"--config=c/node{index}/node.toml" for index in range(3)]
SCRIPT = """\
import numpy as np
from p2pfl_node import Site

def unused():
    import adapters

for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
"""
TORCHRUN_SCRIPT = """\
import os, sys

if "RANK" in os.environ:
    import absent

import torch.distributed.run
torch.distributed.run.main(["--standalone", "--local-addr=127.0.0.1", *sys.argv])
"""


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["p2pfl-node"])  # advice repeats the command's name
    for variable in ("P2PFL_CONFIG", "VIRTUAL_ENV", "CONDA_PREFIX"):
        monkeypatch.delenv(variable, raising=False)
    write({"src/train.py": SCRIPT})


def remedies(output):
    _, _, error = output.rpartition("Error:")
    return re.findall(r"study prepare \S+|--python|--code", error)


def make_environment(name="env"):
    venv.create(name, symlinks=True)
    (site_packages,) = Path(name).glob("lib/*/site-packages")
    (site_packages / "base.pth").write_text("\n".join(filter(None, sys.path)))
    return site_packages


def install(site_packages, name, version, module, origin=None):
    metadata = f"{site_packages}/{name.replace('-', '_')}-{version}.dist-info"
    write(
        {
            f"{site_packages}/{module}": "raise SystemExit('imported')",
            f"{metadata}/METADATA": f"Name: {name}\nVersion: {version}\n",
            f"{metadata}/RECORD": f"{module},,\n",
        }
    )
    if origin:
        write({f"{metadata}/direct_url.json": json.dumps(origin)})


def recorded(name="s"):
    return load_study(Path(f"{name}.toml")).task.requirements


def named(content):
    Path("requirements.txt").write_bytes(content)
    return [entry.text for entry in read_named_packages([], [Path("requirements.txt")]).requirements.values()]


def test_imports_are_found_wherever_they_run():
    source = """\
import os, torch, helper, top
from . import relative
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    import only_types
try:
    import optional
except (OSError, ImportError):
    pass
class Model:
    def load(self):
        from nested.part import name
        importlib.import_module("dynamic")
"""
    imports = find_imports({"sub/a.py": source, "sub/helper.py": "", "top/x.py": "def (", "notes.txt": "import no"})
    found = {entry.module: entry.is_optional for entry in imports}
    assert found == {"optional": True, "nested.part.name": False, "dynamic": False}


def test_each_dependency_of_the_product_is_an_own_package():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert {normalize_name(re.match(r"[\w.-]+", text)[0]) for text in project["dependencies"]} <= set(OWN_PACKAGES)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_requirements_file_is_read_as_people_save_it(encoding):
    text = """\
PEFT == 0.22.0 \\
    --hash=sha256:00 \\
    --hash sha256:11
    # via café

monai[nibabel, tqdm] >=1.4, <2  # images
torch==2.1.0+cu118
nvidia-cublas-cu12==12.1
pywin32==306 ; sys_platform == "win32"
timm==0.1; python_version < "3.9"
timm==1.0; python_full_version >= '3.9.1' and (os_name == 'nt' or os_name == 'posix')
einops>=0.7
einops<1
--extra-index-url https://example.invalid/cpu
-e /src/project
nvidia-cublas==13.0.0.19
cuda-bindings==13.0.3
numpy==1.26.4
torch-scatter==2.1.2+pt24cu121
accelerate"""
    expected = ["peft==0.22.0", "monai[nibabel,tqdm]>=1.4,<2", "timm==1.0", "einops>=0.7,<1"]
    expected += ["torch-scatter==2.1.2", "accelerate"]
    assert named(text.replace("\n", "\r\n").encode(encoding)) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("x @ file:///croot/x_1700000000/work", ["x"]),
        ("x @ https://example.invalid/x.whl ; sys_platform == 'win32'", []),
        ("x==1.0.0-RC1", ["x==1.0.0rc1"]),
        ("", []),
        ("x===v1.2", ["x==1.2"]),
        ("x (==1.2.*)", ["x==1.2.*"]),
        ("x; sys_platform in 'linux darwin'", ["x"]),
        ("x; 'linux' not in sys_platform", []),
        ("nvidia-cudnn-frontend==1.2", ["nvidia-cudnn-frontend==1.2"]),
        ("nvidia-cutlass-dsl", ["nvidia-cutlass-dsl"]),
        ("nvidia-cudnn-cu12==9.1", []),
    ],
)
def test_line_that_pip_accepts_is_recorded_in_normalized_form(line, expected):
    assert named(line.encode()) == expected


def test_included_files_are_read_relative_to_the_file_that_names_them():
    write({"more/base.txt": "x>=1\n--requirement=last.txt", "more/last.txt": "y", "limits.txt": "x<2\nunused==1"})
    assert named(b"-r more/base.txt\n-c limits.txt\nz") == ["x>=1,<2", "y", "z"]

    write({"more/last.txt": "-r ../more/base.txt"})
    with pytest.raises(OperatorError, match=r"last\.txt, line 1"):
        named(b"-r more/base.txt")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("x @ https://user:secret@example.invalid/x.whl", "URL"),
        ("git+https://example.invalid/x", "URL"),
        ("./x", "path"),
        ("x-1-py3-none-any.whl", "path"),
        ("--proxy https://user:secret@example.invalid", "option"),
        ("x --no-binary x", "option"),
        ("-r https://user:secret@example.invalid/r.txt", "URL"),
        ("x=1.0", "version"),
        ("x; system is linux", "marker"),
        ("first==2", "two versions"),
    ],
)
def test_requirement_that_a_study_cannot_have_is_refused_with_its_line(line, cause):
    with pytest.raises(OperatorError, match=f"line 2: .*{cause}") as raised:
        named(f"first==1\n{line}\n".encode())
    assert "secret" not in str(raised.value)


@pytest.mark.slow
def test_versions_come_from_the_active_environment_if_the_site_lacks_the_packages(monkeypatch):
    site_packages = make_environment()
    install(site_packages, "Lora_Adapters", "1.2+cpu", "adapters.py")
    install(site_packages, "space-used", "2", "space/used.py")
    install(site_packages, "space-other", "3", "space/other.py")
    install(site_packages, "private", "4", "mine.py", origin={"dir_info": {"editable": True}})
    install(site_packages, "indirect", "5", "indirect.py")
    write({"src/more.py": "from space import used\nimport mine"})
    monkeypatch.setenv("VIRTUAL_ENV", str(Path("env").absolute()))

    output = new("src/train.py", "--package", "indirect", "--package", "elsewhere")
    assert recorded() == {"lora-adapters": "1.2", "space-used": "2", "indirect": "5", "elsewhere": ""}
    assert "mine (in more.py)" in output

    new("--from", "s.toml", "--package", "space-used>=2", name="copy")
    assert recorded("copy") == {**recorded(), "space-used": ">=2"}


@pytest.mark.release
@pytest.mark.slow
def test_copy_names_a_changed_version_and_records_it_with_python(monkeypatch):
    install(make_environment(), "adapters", "2", "adapters.py")
    monkeypatch.setenv("VIRTUAL_ENV", str(Path("env").absolute()))
    new("src/train.py", "--package", "adapters==1")

    assert "although" in new("--from", "s.toml", name="same")
    assert recorded("same") == {"adapters": "1"}
    new("--from", "s.toml", "--python", "env/bin/python", name="newer")
    assert recorded("newer") == {"adapters": "2"}


@pytest.mark.slow
def test_script_gets_the_numpy_that_its_author_names():
    write({"r.txt": "numpy==1.26.4\nscipy\ntorch==2.5.1\ntorchaudio==2.5.1+cu121\n"})
    new("src/train.py", "--requirements", "r.txt")
    assert recorded() == {"numpy": "1.26.4", "torchaudio": ""}


@pytest.mark.slow
def test_missing_module_is_named_until_a_package_has_its_name():
    assert "adapters (in train.py)" in new("src/train.py")
    assert not recorded()
    assert "warning" not in new("src/train.py", "--force", "--package", "adapters==3")
    assert recorded() == {"adapters": "3"}
    assert "no import was found" not in new("--from", "s.toml", name="copy")
    assert "--python" in new("src/train.py", "--force", "--python", "/bin/false", status=1)


@pytest.mark.slow
def test_check_names_both_versions_and_only_a_pin_refuses():
    make_cluster()
    new("src/train.py", "--package", "pytest==0.1", *CONFIG)
    assert f"pytest 0.1, but this site has {pytest.__version__}" in run("check", "s.toml", *CONFIG)

    text = Path("s.toml").read_text()
    Path("s.toml").write_text(f'{text}\n[task.packages]\npytest = "<1"\n')
    assert re.search(r"task\.packages.* study prepare s", run("check", "s.toml", *CONFIG, status=1))
    assert remedies(run("simulate", "s.toml", "--sites", "3", "--rounds", "1", status=1)) == ["--python"]


@pytest.mark.slow
def test_check_names_the_command_that_installs_a_missing_module():
    make_cluster()
    write({"src/train.py": "import adapters"})
    new("src/train.py", "--package", "adapters", *CONFIG)
    assert "study prepare s" in run("check", "s.toml", *CONFIG, status=1)
    assert remedies(run("simulate", "s.toml", "--sites", "3", "--rounds", "1", status=1)) == ["--python"]
    assert remedies(run("simulate", "s.toml", *ALL_CONFIGS, "--rounds", "1", status=1)) == ["study prepare s.toml"]
    assert remedies(run("simulate", "src/train.py", *ALL_CONFIGS, "--rounds", "1", status=1)) == ["--python"]


@pytest.mark.release
@pytest.mark.slow
def test_module_that_preparation_does_not_install_is_told_the_option_that_lists_it():
    make_cluster()
    write_wheel(Path("wheels"), "listed", "1")
    write_wheel(Path("wheels"), "unlisted", "1")
    write({"src/train.py": f"import unlisted\nimport listed\n{SCRIPT}"})
    new("src/train.py", "--package", "listed", *CONFIG)

    prepared = prepare_draft("--wheels", "wheels", status=1)
    simulated = run("simulate", "s.toml", *ALL_CONFIGS, "--rounds", "1", status=1)
    for output in (prepared, simulated):
        _, _, error = output.rpartition("Error:")
        assert sorted(re.findall(r"--from|--package", error)) == ["--from", "--package"]

    new("--from", "s.toml", "--package", "unlisted", "--force", *CONFIG)
    prepare_draft("--wheels", "wheels")


@pytest.mark.slow
def test_error_that_only_quotes_a_missing_module_gets_no_remedy_for_it():
    make_cluster()
    write({"src/train.py": "raise ValueError('task.files: ModuleNotFoundError')"})
    new("src/train.py", "--package", "adapters", *CONFIG)
    assert "study prepare" not in run("check", "s.toml", *CONFIG, status=1).partition("ValueError: ")[2]
    assert "--code" not in run("simulate", "s.toml", "--sites", "3", "--rounds", "1", status=1)
    assert "--python" not in run("simulate", "src/train.py", "--rounds", "1", status=1)


@pytest.mark.slow
def test_analyst_is_only_told_to_propose(monkeypatch):
    make_cluster()
    write({"src/train.py": "", "src/model/start.txt": "1"})
    monkeypatch.setattr(LocalSite, "is_installed", True)
    monkeypatch.setattr(LocalSite, "drops_root", False)

    output = new("src/train.py", "--weights", "src/model", *CONFIG)
    assert re.findall(r"p2pfl-node (study \w+|\w+)", output) == ["study propose"]
    assert "cp -RL" not in output


@pytest.mark.slow
@pytest.mark.parametrize(("package", "steps"), [("pytest", ["check", "start"]), ("absent", ["prepare", "start"])])
def test_next_steps_prepare_a_site_that_lacks_a_package(package, steps):
    make_cluster()
    _, _, advice = new("src/train.py", "--package", package, *CONFIG).partition("Next:")
    assert re.findall(r"p2pfl-node (?:study )?(\w+)", advice) == steps
    assert advice.count(f"--digest {short_digest(load_study(Path('s.toml')).digest)}") == steps.count("prepare")


@pytest.mark.slow
def test_draft_is_prepared_before_its_start_and_a_harmful_environment_is_removed():
    make_cluster()
    write_wheel(Path("wheels"), "iniconfig", "0.1")
    write({"src/train.py": f"from iniconfig import IniConfig\n{SCRIPT}"})
    output = new("src/train.py", "--package", "iniconfig==0.1", "--package", "absent", *CONFIG)
    write_wheel(Path("wheels"), "absent", "1")

    advised = re.search(r"study prepare s.toml --digest \S+", output)[0].split()
    assert "study prune s.toml" in run(*advised, "--wheels", "wheels", *CONFIG, status=1)
    run("check", "s.toml", *CONFIG, status=1)
    assert "study prune" in run("study", "files", *CONFIG)
    assert "is not simulated" not in run("simulate", "s.toml", *ALL_CONFIGS, "--rounds", "1", status=1)
    run("study", "prune", "s.toml", *CONFIG)
    run("check", "s.toml", *CONFIG)


def prepare_draft(*options, status=0):
    digest = short_digest(load_study(Path("s.toml")).digest)
    return run("study", "prepare", "s.toml", "--digest", digest, *options, *CONFIG, status=status)


@pytest.mark.slow
def test_missing_pinned_file_gets_only_the_remedies_of_the_command():
    make_cluster()
    write_wheel(Path("wheels"), "absent", "1")
    write({"src/model/start.txt": "1"})
    new("src/train.py", "--package", "absent", "--weights", "src/model", *CONFIG)
    Path("s.files").rename("elsewhere")

    error = prepare_draft("--wheels", "wheels", status=1)
    assert "study prepare s.toml --weights" in error
    assert "prune" not in error
    assert "--code" not in error
    assert "study prune s.toml" in prepare_draft(status=1)
    assert "study prepare s.toml --weights" in run("check", "s.toml", *CONFIG, status=1)
    assert remedies(run("simulate", "s.toml", "--sites", "3", "--rounds", "1", status=1)) == ["--code"]
    error = run("simulate", "s.toml", *ALL_CONFIGS, "--rounds", "1", status=1)
    assert sorted(remedies(error)) == ["--code", "study prepare s.toml"]
    assert "--config" in error.rpartition("Error:")[2]

    digest = short_digest(load_study(Path("s.toml")).digest)
    assert f"--digest {digest}" in run("study", "prepare", "s.toml", "--digest", "0" * 64, *CONFIG, status=1)


@pytest.mark.slow
@pytest.mark.parametrize(("initial", "is_at_hand"), [("start.safetensors", True), ("study:earlier", False)])
def test_trial_starts_from_the_initial_model_or_says_that_it_does_not(initial, is_at_hand):
    make_cluster()
    script = SCRIPT.replace("zeros(2)", "zeros(2, 'float32')")
    write({"src/train.py": script.replace("1.0", 'float(work.weights["w"][0])')})
    new("src/train.py", *CONFIG)
    save_file({"w": np.full(2, 41, "float32")}, "start.safetensors")
    write({"s.toml": f'initial = "{initial}"\n{Path("s.toml").read_text()}'})

    report = prepare_draft()
    assert ("loss 41" in report) is is_at_hand
    assert ("own weights" in report) is not is_at_hand
    assert ("node is not running" in report) is not is_at_hand
    assert "all members get" not in report


@pytest.mark.slow
def test_preparation_of_a_draft_names_an_initial_file_that_is_missing():
    make_cluster()
    new("src/train.py", *CONFIG)
    write({"s.toml": f'initial = "typo.safetensors"\n{Path("s.toml").read_text()}'})
    assert "typo.safetensors" in prepare_draft()


@pytest.mark.slow
def test_simulated_script_that_lacks_a_module_is_told_the_option():
    write({"src/train.py": "import onlyhere\n"})
    assert "--python" in run("simulate", "src/train.py", "--rounds", "1", status=1)


@pytest.mark.slow
def test_flower_app_in_an_interpreter_without_flower_is_told_the_option():
    venv.create("bare", symlinks=True)
    components = '[tool.flwr.app.components]\nserverapp = "app:server"\nclientapp = "app:client"\n'
    write({"app/pyproject.toml": components, "app/app.py": "import flwr\n"})
    assert remedies(new("--flower", "app", "--python", "bare/bin/python", status=1)) == ["--python"]


@pytest.mark.release
@pytest.mark.slow
def test_failed_worker_of_torchrun_is_reported_in_one_line():
    write({"src/train.py": TORCHRUN_SCRIPT})
    output, _, error = run("simulate", "src/train.py", "--rounds", "1", status=1).rpartition("ChildFailedError")
    assert "No module named 'absent'" in output
    assert "torchrun" in error
    assert "\\n" not in error


def test_simulated_script_of_a_site_with_several_datasets_is_told_to_write_a_study():
    make_cluster()
    with Path(CONFIG[-1]).open("a") as config:
        config.write('\n[data.other]\nsource = "digits"\n')
    assert "study new" in run("simulate", "src/train.py", *ALL_CONFIGS, status=1)


@pytest.mark.slow
def test_review_advises_preparation_once_for_several_missing_packages():
    make_cluster()
    new("src/train.py", "--package", "adapters", *CONFIG)
    write({"s.toml": f'{Path("s.toml").read_text()}\n[task.packages]\npytest = "<1"\n'})
    study = load_study(Path("s.toml"))
    bundle = require_local_bundle(study, Path("s.toml"))
    config = load(Path(CONFIG[-1]))
    request = ReadinessRequest(study=study, bundle=bundle, config=config, trainer_dir=Path("t"), start=StudyStart())

    found = assess_readiness(request, Depth.SETTINGS)
    texts = [*found.doubtful_packages, *(str(obstacle.error) for obstacle in found.obstacles)]
    assert ["study prepare" in text for text in texts] == [False, True]
