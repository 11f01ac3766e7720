"""Verification of the code, packages and files that a study pins, without running any of that code."""

import hashlib
import importlib.metadata
import sys
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings
from appliance.trainer.loading import task_loader
from appliance.trainer.loading.task_code import ENTRY_POINT_GROUP, code_digest, find_requirement_errors

TRAP = "raise AssertionError('this code must not run')\n"
OTHER = "sha256:" + "0" * 64


def find_mismatches(task, code_dir):
    return list(map(str, find_requirement_errors(task, code_dir)))


@pytest.fixture
def code_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "trap.py").write_text(TRAP)
    package = tmp_path / "trapped" / "inner"
    package.mkdir(parents=True)
    for file in (package.parent / "__init__.py", package / "__init__.py", package / "more.py"):
        file.write_text(TRAP)
    return tmp_path


def test_module_digest_depends_on_its_source(code_dir: Path) -> None:
    before = code_digest("trap:make", code_dir)
    assert before == code_digest("trap:other", code_dir)
    (code_dir / "trap.py").write_text(TRAP + "\n")
    assert code_digest("trap:make", code_dir) not in {None, before}
    assert "trap" not in sys.modules


def test_package_digest_covers_all_its_source_files(code_dir: Path) -> None:
    digests = {code_digest("trapped:make", code_dir)}
    assert digests == {code_digest("trapped.inner.more:make", code_dir)}
    inner = code_dir / "trapped" / "inner"
    (inner / "notes.txt").write_text("no code")
    assert digests == {code_digest("trapped:make", code_dir)}
    (inner / "more.py").write_text(TRAP + "\n")
    digests.add(code_digest("trapped:make", code_dir))
    (inner / "more.py").rename(inner / "less.py")
    digests.add(code_digest("trapped:make", code_dir))
    assert len(digests) == 3
    assert "trapped" not in sys.modules


def test_installed_plugin_is_resolved_by_entry_point_name(code_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = code_dir / "trap-1.0.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: trap\nVersion: 1.0\n")
    (installed / "entry_points.txt").write_text(f"[{ENTRY_POINT_GROUP}]\nloans = trap:make\n")
    with pytest.raises(OperatorError, match=r"no task loans.*ann, cnn, image-classification, tabular.*MODULE:FACTORY"):
        code_digest("loans", None)
    monkeypatch.syspath_prepend(code_dir)
    digest = code_digest("loans", None)
    assert digest == code_digest("trap:make", None)
    assert find_mismatches(TaskSettings("loans", code=digest, packages={"trap": "1.0"}), None) == []


def test_find_mismatches_reports_each_code_package_and_file_mismatch(code_dir: Path) -> None:
    local_digest = code_digest("trap:make", code_dir)
    (code_dir / "weights").write_bytes(b"pretrained")
    weights = f"sha256:{hashlib.sha256(b'pretrained').hexdigest()}"
    torch = importlib.metadata.version("torch").partition("+")[0]
    matching = TaskSettings("trap:make", code=local_digest, packages={"torch": torch}, files={"weights": weights})
    assert find_mismatches(matching, code_dir) == []
    wrong = TaskSettings(
        "trap:make", code=OTHER, packages={"torch": "1.0", "nothing": "2"}, files={"weights": OTHER, "none": weights}
    )
    assert find_mismatches(wrong, code_dir) == [
        f"task.code: the study needs {OTHER}, but the code of trap:make here is {local_digest}",
        f"task.packages: the study needs torch 1.0, but here it is {importlib.metadata.version('torch')}",
        "task.packages: the study needs nothing 2, but here it is not installed",
        f"task.files: the study needs weights with {OTHER}, but {code_dir / 'weights'} has {weights}; "
        f"{code_dir} lacks none; get the files from the study's author, and copy them there under these "
        "names",
    ]


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (
            TaskSettings("trap:make"),
            'task.code is missing: a study must pin the code that it runs. Add to [task]: code = "',
        ),
        (TaskSettings("ann", code=OTHER), f"task.code: the study needs {OTHER}, but the code of ann here is built in"),
        (
            TaskSettings("none:make", code=OTHER),
            "the module none is not on this machine: it is neither installed nor in",
        ),
    ],
)
def test_unpinned_or_missing_code_is_reported(code_dir: Path, task: TaskSettings, message: str) -> None:
    [mismatch] = find_mismatches(task, code_dir)
    assert message in mismatch


def test_mismatch_names_studies_code_when_it_is_unset() -> None:
    task = TaskSettings("none:make", code=OTHER)
    assert find_mismatches(task, None) == [
        "task.name: the module none is not on this machine: it is not installed, and studies.code is not set"
    ]
    [missing] = find_mismatches(TaskSettings(files={"weights": OTHER}), None)
    assert "study prepare" in missing


def test_code_with_wrong_digest_is_never_imported(code_dir: Path) -> None:
    settings = TaskSettings("trap:make", code=code_digest("trap:make", code_dir))
    (code_dir / "trap.py").write_text(TRAP + "# changed\n")
    with pytest.raises(OperatorError, match=r"^task\.code: the study needs"):
        task_loader.load(settings, Data(), code_dir, code_dir)
    assert "trap" not in sys.modules
    same = TaskSettings("trap:make", code=code_digest("trap:make", code_dir))
    with pytest.raises(OperatorError, match=r"AssertionError: .*must not run"):
        task_loader.load(same, Data(), code_dir, code_dir)
