"""Which scripts a simulation may fork from a process that has run their imports."""

import pytest

from appliance.trainer.programs.preloading import find_preloads


@pytest.fixture
def preloads(tmp_path):
    def find(script, helper=""):
        (tmp_path / "train.py").write_text(script)
        (tmp_path / "helper.py").write_text(helper)
        return find_preloads(tmp_path, tmp_path / "train.py")

    return find


def test_only_the_leading_imports_of_known_packages_are_preloaded_in_their_order(preloads):
    found = preloads('"""Trains."""\nimport numpy as np\nfrom torch import nn\nimport helper\nimport pandas')

    assert found[:2] == ("numpy", "torch:nn")
    assert not {"helper", "pandas"} & set(found)


@pytest.mark.parametrize(
    "code",
    [
        'data = os.environ["P2PFL_DATA"]',
        'data = os.environ.get("P2PFL_DATA") if "A" in os.environ else os.getenv("B")',
        'classes = sorted(set("abc")); count = len({c for c in "abc"}); "a" in {"a", "b"}',
    ],
)
def test_reading_variables_and_sets_without_their_order_allow_a_fork(preloads, code):
    assert preloads(f"import os, torch\n{code}")


@pytest.mark.parametrize(
    "script",
    [
        "import numpy",
        "import os\nos.sched_setaffinity(0, {0})\nimport torch",
        "import helper\nimport torch",
        "import torch\ndef broken(",
    ],
)
def test_a_script_that_does_not_begin_by_importing_pytorch_needs_a_new_process(preloads, script):
    assert not preloads(script)


@pytest.mark.parametrize(
    "code",
    [
        'os.environ["TORCH_COMPILE_DISABLE"] = "1"',
        'os.environ.setdefault("CUDA_VISIBLE_DEVICES", "1")',
        'del os.environ["OMP_NUM_THREADS"]',
        'os.putenv("A", "1")',
        "from os import environ as variables",
        "import dotenv",
        'import importlib; importlib.import_module("dotenv")',
        'classes = list(set("abc"))',
        'index = {c: i for i, c in enumerate({c for c in "abc"})}',
        'bucket = hash("word") % 8',
        "buckets = map(hash, words)",
        'features = list(row.keys() - ["label"])',
        "classes = sorted(set(labels), key=len)",
    ],
)
def test_changed_variables_unknown_packages_and_the_hash_seed_need_a_new_process_in_any_file(preloads, code):
    assert not preloads(f"import os, torch\n{code}")
    assert not preloads("import os, torch\nimport helper", helper=code)
