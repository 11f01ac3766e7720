"""Which files leave a site, and who approves them."""

import pytest

from appliance.common.errors import OperatorError
from appliance.consent.approvals import Approvals
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.bundle_files import MAX_DEPTH, collect_files, read_bundle, write_bundle

CODE = ["conf/base.yaml", "pkg/task.py", "pyproject.toml"]
OTHERS = ["rows.csv", "labels.json", "notes.txt", ".env", ".secrets/key.py", "pkg/__pycache__/task.py"]
OTHERS += ["env/pyvenv.cfg", "env/lib/module.py", "sites/node0/node.toml", "old.bundle/SHA256SUMS", "old.bundle/a.py"]


@pytest.fixture
def source(tmp_path):
    for name in (*CODE, *OTHERS, "study.toml"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "linked").symlink_to(tmp_path / "pkg")
    return tmp_path


def test_only_code_is_selected_unless_a_file_is_named(source):
    files, omitted = collect_files(source, (), source / "study.toml")
    assert sorted(files) == CODE
    assert {"rows.csv", ".env", "env/", "linked/ (a link)"} <= set(omitted)
    files, _ = collect_files(source, ("*.json", ".secrets/key.py"), source / "study.toml")
    assert files.keys() - CODE == {"labels.json", ".secrets/key.py"}


@pytest.mark.parametrize(
    ("prepare", "include", "cause"),
    [
        (lambda folder: (folder / "link.py").symlink_to("rows.csv"), (), "link.py"),
        (lambda folder: (folder / "old.py").write_bytes(b"# caf\xe9"), (), "UTF-8"),
        (lambda folder: (folder / "big.py").write_text("#" * 2**20), (), "1 MiB"),
        (lambda folder: None, ("label.json",), "label.json"),
    ],
)
def test_file_that_can_not_be_sent_is_named(source, prepare, include, cause):
    prepare(source)
    with pytest.raises(OperatorError, match=cause):
        collect_files(source, include, source / "study.toml")


def test_copy_is_read_only_as_it_was_written(tmp_path):
    bundle = Bundle({"a/b.py": "\ufeffx = 1\r\n"})
    write_bundle(bundle, tmp_path)
    (tmp_path / "added.py").write_text("")
    assert read_bundle(tmp_path, bundle.digest) == bundle
    with pytest.raises(OperatorError, match="not empty"):
        write_bundle(bundle, tmp_path)
    (tmp_path / "a" / "b.py").write_text("x = 2")
    with pytest.raises(OperatorError, match=r"b\.py"):
        read_bundle(tmp_path, bundle.digest)


def test_accept_all_covers_a_bundle_only_with_accept_code(tmp_path):
    study = Study("a", task=TaskSettings("a:b", bundle=Bundle({"a.py": ""}).digest))
    approvals = Approvals(tmp_path, "all")
    approvals.require(Study("a"))
    Approvals(tmp_path, "all", accept_code=True).require(study)
    with pytest.raises(OperatorError):
        approvals.require(study)
    approvals.add(study, "operator")
    approvals.require(study)
    with pytest.raises(OperatorError):
        approvals.require(Study("a", task=TaskSettings("a:b", bundle=Bundle({"a.py": "#"}).digest)))


def test_directories_that_are_nested_too_deeply_are_rejected(tmp_path):
    tmp_path.joinpath(*"d" * (MAX_DEPTH + 1)).mkdir(parents=True)
    with pytest.raises(OperatorError):
        collect_files(tmp_path, include=(), skip=tmp_path / "s.toml")
