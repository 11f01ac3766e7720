"""What a study names of its code, and what this site has: found by hash, and without running any of it."""

import hashlib
import importlib.metadata
import sys
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, TaskSettings
from appliance.trainer import task_loader
from appliance.trainer.task_code import ENTRY_POINT_GROUP, code_digest, find_mismatches

TRAP = "raise AssertionError('this code must not run')\n"
OTHER = "sha256:" + "0" * 64


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "trap.py").write_text(TRAP)
    package = tmp_path / "trapped" / "inner"
    package.mkdir(parents=True)
    for file in (package.parent / "__init__.py", package / "__init__.py", package / "more.py"):
        file.write_text(TRAP)
    return tmp_path


def test_the_digest_of_a_module_is_that_of_its_source(folder: Path) -> None:
    before = code_digest("trap:make", folder)
    assert before == code_digest("trap:other", folder)
    (folder / "trap.py").write_text(TRAP + "\n")
    assert code_digest("trap:make", folder) not in {None, before}
    assert "trap" not in sys.modules


def test_the_digest_of_a_package_is_that_of_all_its_source(folder: Path) -> None:
    digests = {code_digest("trapped:make", folder)}
    assert digests == {code_digest("trapped.inner.more:make", folder)}
    inner = folder / "trapped" / "inner"
    (inner / "notes.txt").write_text("no code")
    assert digests == {code_digest("trapped:make", folder)}
    (inner / "more.py").write_text(TRAP + "\n")
    digests.add(code_digest("trapped:make", folder))
    (inner / "more.py").rename(inner / "less.py")
    digests.add(code_digest("trapped:make", folder))
    assert len(digests) == 3
    assert "trapped" not in sys.modules


def test_an_installed_plug_in_is_known_by_its_name(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = folder / "trap-1.0.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: trap\nVersion: 1.0\n")
    (installed / "entry_points.txt").write_text(f"[{ENTRY_POINT_GROUP}]\nloans = trap:make\n")
    with pytest.raises(OperatorError, match="there is no task loans; known are ann, cnn, tabular, or give MODULE:FACT"):
        code_digest("loans", None)
    monkeypatch.syspath_prepend(folder)
    digest = code_digest("loans", None)
    assert digest == code_digest("trap:make", None)
    assert find_mismatches(TaskSettings("loans", code=digest, packages={"trap": "1.0"}), None) == []


def test_what_a_site_has_otherwise_is_a_sentence_each(folder: Path) -> None:
    here = code_digest("trap:make", folder)
    (folder / "weights").write_bytes(b"pretrained")
    weights = f"sha256:{hashlib.sha256(b'pretrained').hexdigest()}"
    torch = importlib.metadata.version("torch").partition("+")[0]
    right = TaskSettings("trap:make", code=here, packages={"torch": torch}, files={"weights": weights})
    assert find_mismatches(right, folder) == []
    wrong = TaskSettings(
        "trap:make", code=OTHER, packages={"torch": "1.0", "nothing": "2"}, files={"weights": OTHER, "none": weights}
    )
    assert find_mismatches(wrong, folder) == [
        f"task.code: the study needs {OTHER}, and the code of trap:make here is {here}",
        f"task.packages: the study needs torch 1.0, and here it is {importlib.metadata.version('torch')}",
        "task.packages: the study needs nothing 2, and here it is not installed",
        f"task.files: the study needs weights with {OTHER}, and {folder / 'weights'} has {weights}",
        f"task.files: {folder / 'none'} can't be read (No such file or directory)",
    ]


@pytest.mark.parametrize(
    ("task", "sentence"),
    [
        (
            TaskSettings("trap:make"),
            'task.code is missing: a study names the code that it runs. Add to [task]: code = "',
        ),
        (TaskSettings("ann", code=OTHER), f"task.code: the study needs {OTHER}, and the code of ann here is built in"),
        (
            TaskSettings("none:make", code=OTHER),
            "the module none is not on this machine: it is neither installed nor in",
        ),
    ],
)
def test_code_that_is_not_named_or_not_here_is_a_sentence(folder: Path, task: TaskSettings, sentence: str) -> None:
    [found] = find_mismatches(task, folder)
    assert sentence in found


def test_without_a_folder_the_sentence_names_its_key() -> None:
    task = TaskSettings("none:make", code=OTHER)
    assert find_mismatches(task, None) == [
        "task.name: the module none is not on this machine: it is not installed, and studies.code is not set"
    ]
    [missing] = find_mismatches(TaskSettings(files={"weights": OTHER}), None)
    assert "studies.code" in missing


def test_other_code_than_the_study_names_never_runs(folder: Path) -> None:
    settings = TaskSettings("trap:make", code=code_digest("trap:make", folder))
    (folder / "trap.py").write_text(TRAP + "# changed\n")
    with pytest.raises(OperatorError, match=r"^task\.code: the study needs"):
        task_loader.load(settings, Data(), folder, folder)
    assert "trap" not in sys.modules
    same = TaskSettings("trap:make", code=code_digest("trap:make", folder))
    with pytest.raises(OperatorError, match="AssertionError: this code must not run"):
        task_loader.load(same, Data(), folder, folder)
