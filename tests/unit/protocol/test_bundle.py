"""A bundle's digest, and what a hostile one can't contain."""

import subprocess

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.bundle import MAX_BYTES, Bundle
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.task_types.registry import task_type

FILES = {"pkg/task.py": "a = 1\r\nb = 'é'\r\n", "pkg/conf.yaml": "", "B b.toml": "x"}


def test_digest_is_that_of_the_sorted_output_of_sha256sum(tmp_path):
    (tmp_path / "pkg").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_bytes(text.encode())
    listing = subprocess.check_output(["sha256sum", *sorted(FILES)], cwd=tmp_path)
    assert Bundle(FILES).digest == compute_digest(listing)
    assert Bundle.decode(Bundle(FILES).encode(), compute_digest(listing)).files == FILES


@pytest.mark.parametrize(
    "files",
    [
        *({path: ""} for path in ("../a", "/a", "a//b", "a/./b", "a/", "", "a\\b", "a\nb", "\x1b[2Ja", "a\u202e.py")),
        *({path: ""} for path in (".git/config", "a/.GIT/x", "__pycache__/a.py", "a.pyc", "a.so", "SHA256SUMS")),
        {"a" * 201: ""},
        {"a": "", "a/b": ""},
        {"a.py": "", "A.py": ""},
        {"é": "", "e\u0301": ""},
        {"a.txt": "\0"},
        {"a.py": "# coding: utf-7\n# +AAo-import os\n"},
        {"a.py": "#!/bin/python\r# coding=unicode_escape\r# \\nimport os\n"},
        {"a.py": "# coding: latin-1\nx = 'é'\n"},
        {"a": "x" * (MAX_BYTES + 1)},
        {str(number): "" for number in range(1001)},
    ],
)
def test_hostile_archive_is_rejected_whatever_its_digest(files):
    with pytest.raises(OperatorError) as caught:
        Bundle(files)
    assert str(caught.value).isprintable()


@pytest.mark.parametrize("archive", [b"", b"\xff", msgspec.msgpack.encode({"a": b""}), Bundle({"a": ""}).encode()])
def test_other_archive_is_rejected(archive):
    with pytest.raises(OperatorError, match=r"task\.bundle"):
        Bundle.decode(archive, Bundle(FILES).digest)


@pytest.mark.parametrize(
    "task",
    [
        TaskSettings("os:system"),
        TaskSettings("ann"),
        TaskSettings("flower", bundle=Bundle(FILES).digest),
        TaskSettings("script", options={"script": "/usr/bin/x.py"}),
        TaskSettings("script", options={"script": "pkg/conf.yaml"}),
        TaskSettings("pkg.task:make", files={"../key": compute_digest(b"")}),
        TaskSettings("pkg.task:make", files={"pkg/task.py": compute_digest(b"")}),
    ],
)
def test_task_must_start_from_the_bundle_and_stay_in_it(task):
    task_type(TaskSettings("pkg.task:make")).validate_bundle(Bundle(FILES))
    with pytest.raises(OperatorError):
        task_type(task).validate_bundle(Bundle(FILES))


def test_only_lines_of_the_bundle_are_locations():
    places = [(2, 2), (2, 3), (2, 0), (1, 1), (3, 1)]
    assert [Bundle(FILES).location(*each) for each in places] == ["pkg/task.py, line 2", "", "", "", ""]


def test_app_can_not_claim_an_epsilon():
    study = Study("a", task=TaskSettings("flower", bundle=Bundle(FILES).digest), rounds=Rounds(last=1))
    assert not find_study_error(study)
    assert find_study_error(msgspec.structs.replace(study, privacy=Privacy("sealed", epsilon=1))).startswith(
        "privacy.epsilon"
    )
