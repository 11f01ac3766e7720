"""``study new --weights`` pins the files that a bundle loads, and the commands find them."""

import importlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from appliance.common.ids import compute_digest
from appliance.study_setup.study_file import load_study
from appliance.trainer.vision import declare_operators
from tests.unit.drafting.new_weights_helpers import CONFIG, make_cluster, new, run, write

BUNDLE = ("--bundle", "src", "--task", "train.py")
SCRIPT = """\
from pathlib import Path
import numpy as np
from p2pfl_node import Site

loss = float(Path("model/start.txt").read_text()) + float((Path(__file__).parent / "model/start.txt").read_text())
Path("model/start.txt").write_text("9")
for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": loss})
"""
PINS = {"model/start.txt": compute_digest(b"0.125")}


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])
    write({"src/train.py": SCRIPT, "src/model/start.txt": "0.125"})


def pins(name="s"):
    return load_study(Path(f"{name}.toml")).task.files


def as_snapshot(directory):
    """Move a directory's files into a cache of Hugging Face's layout, and return the snapshot."""
    repository = Path("../hub/models--org--tiny")
    snapshot = repository / "snapshots" / "0a1b"
    snapshot.mkdir(parents=True)
    (repository / "blobs").mkdir()
    for number, file in enumerate(sorted(Path(directory).iterdir())):
        file.rename(repository / "blobs" / str(number))
        (snapshot / file.name).symlink_to(f"../../blobs/{number}")
    return snapshot


@pytest.mark.slow
@pytest.mark.parametrize("code", ["code", None])
def test_script_finds_the_files_in_check_and_simulate_and_leaves_them_unchanged(code):
    make_cluster(code)
    new(*BUNDLE, "--weights", "src/model", *CONFIG)
    assert pins() == PINS

    output = run("check", "s.toml", *CONFIG)
    assert "loss 0.25 " in output
    assert ("--weights" in output) == (code is None)
    new("--from", "s.toml", *CONFIG, name="copy")
    assert "0.2500" in run("simulate", "copy.toml", "--sites", "3", "--rounds", "1")
    assert Path("src/model/start.txt").read_text() == Path("s.files/model/start.txt").read_text() == "0.125"


@pytest.mark.slow
def test_site_without_the_same_bytes_is_told_its_directory_and_may_copy_them_there():
    make_cluster("code")
    assert "study prepare s --weights s.files" in new(*BUNDLE, "--weights", "src/model")
    assert f"{Path('code').absolute()} lacks model/start.txt" in run("check", "s.toml", *CONFIG, status=1)

    write({"code/model/start.txt": "other"})
    assert "code/model/start.txt has sha256:" in run("check", "s.toml", *CONFIG, status=1)
    assert "study prepare s.toml" in new(*BUNDLE, "--weights", "src/model", "--force", *CONFIG)
    assert Path("code/model/start.txt").read_text() == "other"

    shutil.rmtree("code/model")
    subprocess.run(["sh", "-c", "cp -RL s.files/* code"], check=True)
    run("check", "s.toml", *CONFIG)


def test_names_are_relative_to_the_code_or_the_working_directory_and_code_stays_in_the_bundle():
    write({"models/a.pt": "a", "../b.pt": "b", "c/config.json": "c", "src/model/net.py": "", "src/model/.lock": ""})
    snapshot = as_snapshot("c")
    Path("src/linked").symlink_to(snapshot.absolute())
    paths = ["src/model", "models/a.pt", "../b.pt", snapshot, Path("src/linked").absolute()]
    output = new(*BUNDLE, *(f"--weights={path}" for path in paths))

    contents = {"models/a.pt": b"a", "b.pt": b"b", "tiny/config.json": b"c", "linked/config.json": b"c"}
    assert pins() == PINS | {name: compute_digest(content) for name, content in contents.items()}
    assert Path("s.bundle/model/net.py").exists()
    assert "omitted model/.lock;" in output


def test_download_records_are_named_as_omitted_only_outside_a_pinned_directory():
    write({"src/model/.cache/huggingface/CACHEDIR.TAG": "", "src/other/.cache/data": "", "src/other/util.py": ""})
    output = new(*BUNDLE, "--weights", "src/model")

    assert "other/.cache/" in output
    assert "model/.cache/" not in output


def test_from_keeps_the_pins_unless_weights_replaces_them():
    assert "--weights" in new(*BUNDLE).partition("omitted")[2]
    new("--from", "s.toml", "--weights", "src/model")
    write({"src/model/start.txt": "changed", "src/other.pt": "other"})
    new("--from", "s.toml", name="kept")
    assert pins("kept") == PINS

    assert "does not pin model/start.txt" in new("--from", "s.toml", "--weights", "src/other.pt")
    assert pins() == {"other.pt": compute_digest(b"other")}
    assert sorted(path.name for path in Path("s.files").iterdir()) == ["SHA256SUMS", "other.pt"]


@pytest.mark.parametrize(
    ("path", "cause"),
    [
        ("missing", "No such file"),
        ("src", "contains the code"),
        ("src/train.py", "only files that the bundle has"),
        ("empty", "no files"),
        ("broken", "broken/link"),
        ("loop", "contains it"),
        ("../hub/models--org--tiny", "snapshots"),
        ("../train.py", "twice"),
    ],
)
def test_unusable_path_is_rejected_and_nothing_is_written(path, cause):
    write({"empty/.hidden": "", "broken/a": "", "loop/a": "", "../train.py": "other", "c/a": ""})
    Path("broken/link").symlink_to("nowhere")
    Path("loop/link").symlink_to(".")
    as_snapshot("c")
    assert cause in new(*BUNDLE, "--weights", path, status=1)
    assert not list(Path().glob("s.*"))


def test_directory_with_the_users_files_is_not_replaced():
    new(*BUNDLE, "--weights", "src/model")
    new(*BUNDLE, "--weights", "s.files/model", "--force", status=1)
    write({"s.files/notes.md": "mine"})
    new(*BUNDLE, "--weights", "src/model", "--force", status=1)
    assert Path("s.files/notes.md").exists()


def test_study_without_code_takes_no_weights():
    new("--task", "ann", "--weights", "src/model", status=2)
    new("--task", "ann")
    new("--from", "s.toml", "--weights", "src/model", status=1)


@pytest.mark.ci_cases("installed")
@pytest.mark.slow
@pytest.mark.parametrize("options", [("--bundle", "lora"), ()], ids=["bundle", "installed"])
def test_lora_template_trains_on_a_pinned_snapshot(options, request):
    declare_operators()  # transformers imports torchvision
    transformers = importlib.import_module("transformers")
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "staff", "was", "good"]
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    transformers.BertModel(transformers.BertConfig(vocab_size=len(words), **sizes)).save_pretrained("saved")
    transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)}).save_pretrained("saved")
    snapshot = as_snapshot("saved")
    make_cluster("code")
    request.addfinalizer(lambda: sys.modules.pop("s_task", None))

    new("--template", "lora", *options, "--weights", snapshot / "config.json", *CONFIG, status=1)
    new("--template", "lora", *options, "--weights", snapshot, *CONFIG)
    assert load_study(Path("s.toml")).task.options["base_model"] == "tiny"
    assert set(pins()) == {f"tiny/{file.name}" for file in snapshot.iterdir()}
    run("check", "s.toml", *CONFIG)
