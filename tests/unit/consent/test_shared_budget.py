"""Datasets with a file in common share the smallest of their privacy budgets."""

import os
import shutil
from pathlib import Path

import pytest

from appliance.consent.privacy_limit import find_budget, find_budget_conflict
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.csv", "b.csv", "images/cat/1.png", "images2/cat/1.png"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()

    os.link("a.csv", "hard.csv")
    os.symlink("a.csv", "soft.csv")
    os.symlink("images", "pictures")
    os.symlink("loop", "loop")
    os.symlink("..", "images2/up")
    os.mkdir("subset")
    os.symlink("../images/cat", "subset/cat")
    shutil.copytree("images", "mirror", copy_function=os.link)


@pytest.mark.parametrize(
    ("first", "second", "is_shared"),
    [
        ("a.csv", "images/../a.csv", True),
        ("a.csv", "soft.csv", True),
        ("soft.csv", "hard.csv", True),
        ("invisible/a.csv", "invisible/a.csv", True),
        ("images", "pictures/cat", True),
        ("images", "subset", True),
        ("images", "mirror", True),
        ("a.csv", "b.csv", False),
        ("a.csv", "loop", False),
        ("images", "images2", False),
    ],
)
def test_smallest_limit_applies_exactly_to_datasets_with_a_common_file(first, second, is_shared):
    for one, other in ((first, second), (second, first)):
        datasets = {"limited": Data(path=Path(one).absolute(), epsilon=1), "alias": Data(path=Path(other), epsilon=5)}
        assert find_budget("alias", datasets).epsilon == (1 if is_shared else 5)
        assert find_budget("limited", datasets).epsilon == 1


def test_budget_covers_a_validation_file_but_no_dataset_that_reads_other_files():
    datasets = {
        "limited": Data("table", Path("a.csv"), held_out=Path("b.csv"), epsilon=1),
        "validation": Data("table", Path("b.csv")),
        "mnist": Data("mnist", Path()),
        "digits": Data(),
    }
    assert [name for name in datasets if find_budget(name, datasets)] == ["limited", "validation"]


@pytest.mark.parametrize(
    "study",
    [
        Study("s", task=TaskSettings("statistics", data="alias", kind="analysis")),
        Study("s", task=TaskSettings("tabular", data="alias")),
        Study("s", task=TaskSettings("script", data="alias"), privacy=Privacy("sealed", epsilon=2.0)),
    ],
)
def test_second_name_excludes_the_same_studies_and_names_the_key(study):
    datasets = {"limited": Data("table", Path("a.csv"), epsilon=1), "alias": Data("table", Path("soft.csv"))}
    assert "[data.limited]" in find_budget_conflict(study, datasets, lists_directories=False)


@pytest.mark.parametrize(
    ("value", "is_shared"),
    [("{}/soft.csv", True), ("file://{}/a.csv", True), ("{}/b.csv", False), ("/", False), ("/\0", False)],
)
def test_paths_in_node_config_share_the_budget(tmp_path, value, is_shared):
    app = Data(node_config={"rows": value.format(tmp_path), "partition-id": 0})
    datasets = {"limited": Data("table", Path("a.csv"), epsilon=1), "app": app}
    assert (find_budget("app", datasets) is not None) == is_shared
