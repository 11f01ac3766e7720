"""The built-in task for images, from ``init`` and ``study new`` to training, prediction and export."""

import csv
import io
import re
import sys
import threading
from pathlib import Path
from threading import Event

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import save_file

from appliance.aggregation.model_schema import Schema
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Machine
from appliance.study_setup.study_file import load_study
from appliance.task_types.image_options import ImageOptions
from appliance.trainer.evaluation.sample_keys import id_keys
from appliance.trainer.evaluation.side_rules import Comparison
from appliance.trainer.export.program import export_program
from appliance.trainer.images.copies import image_id
from appliance.trainer.images.network import build_network
from appliance.trainer.images.predict import predict_images
from appliance.trainer.personalization.ensemble import PersonalizedModel
from appliance.trainer.personalization.store import EnsembleWeights
from appliance.trainer.process.study_session import create_trainer
from appliance.trainer.vision import declare_operators
from tests.unit.trainer.images.samples import save, write_classes
from tests.unit.trainer.images.task_helpers import CONFIG, SMALL, run, trainer_of

pytestmark = pytest.mark.slow


@pytest.fixture
def sites(tmp_path, monkeypatch):
    """Three sites, of which this one lacks the first class."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for site, classes in {"n": ["cat", "dog"], "s": ["ant", "Cat"], "w": ["dog"]}.items():
        write_classes(Path(site), classes)
    run("init", "c", *(f"--data=images:{site}" for site in "nsw"), "--task-folder", ".")


def edit(name, old, new):
    path = Path(f"{name}.toml")
    path.write_text(re.sub(old, new, path.read_text(), count=1))


def write_weights(path, architecture, **arguments):
    declare_operators()
    from torchvision import models  # noqa: PLC0415 - after declare_operators

    state = models.get_model(architecture, num_classes=5, **arguments).state_dict()
    save_file(state, path)
    return state


@pytest.mark.parametrize(
    ("architecture", "head"),
    [
        ("resnet18", "fc"),
        ("efficientnet_b0", "classifier.1"),
        ("mobilenet_v3_small", "classifier.3"),
        ("mnasnet0_5", "classifier.1"),
        ("densenet121", "classifier"),
        ("squeezenet1_1", "classifier.1"),
        pytest.param("convnext_tiny", "classifier.2", marks=pytest.mark.release),
        pytest.param("googlenet", "fc", marks=pytest.mark.release),
        pytest.param("swin_t", "head", marks=pytest.mark.release),
        pytest.param("vit_b_32", "heads.head", marks=pytest.mark.release),
    ],
)
def test_architecture_gets_the_backbone_and_a_new_head(tmp_path, architecture, head):
    arguments = {"vit_b_32": {"image_size": 32}, "googlenet": {"init_weights": False}}.get(architecture, {})
    state = write_weights(tmp_path / "w", architecture, **arguments)
    # The names in torchvision's own files.
    published = {re.sub(r"(layer\d+\.(?:norm|conv))([12])", r"\1.\2", key): value for key, value in state.items()}
    save_file(published if "dense" in architecture else state, tmp_path / "w")
    network = build_network(ImageOptions(("a", "b"), architecture, freeze=True, size=32), tmp_path / "w").eval()
    assert network(torch.rand(2, 3, 32, 32)).shape == (2, 2)
    trainable = {name for name, each in network.named_parameters() if each.requires_grad}
    assert trainable == {f"{head}.weight", f"{head}.bias"}
    assert all(each.equal(state[name]) for name, each in network.state_dict().items() if name not in trainable)


@pytest.mark.release
@pytest.mark.usefixtures("sites")
def test_study_has_the_classes_of_all_sites_and_passes_check_and_simulate():
    save(Path("w/dog/deep.png"), Image.fromarray(np.full((8, 8), 4000, np.uint16)))
    run("study", "new", "s", *SMALL, *CONFIG)
    study = load_study(Path("s.toml"))
    assert (study.task.options["classes"], study.task.options["bit_depth"]) == (["ant", "cat", "dog"], 12)
    assert len(trainer_of("s").task.with_all_rows_held_out().held_out) == 20
    assert "3 classes" in run("check", "s.toml", *CONFIG)
    assert "on 2 sites" in run("simulate", "s.toml", "--data=images:n", "--data=images:s", "--rounds", 1)
    assert "ant" in run("study", "new", "t", "--class", "cat", "--class", "dog", *CONFIG, status=1)
    Path("n/cat/scan.dcm").write_bytes(bytes(128) + b"DICM")
    assert "scan.dcm" in run("study", "new", "u", *CONFIG)
    assert "scan.dcm" in run("check", "s.toml", *CONFIG, status=1)


@pytest.mark.usefixtures("sites")
def test_template_numbers_the_classes_as_the_study_does():
    run("study", "new", "own", "--template", "pytorch", *CONFIG)
    run("check", "own.toml", *CONFIG)
    task = trainer_of("own").task
    [(_, targets)] = task.training.batches([torch.arange(len(task.training))])
    assert (task.class_names, set(targets.tolist())) == (["ant", "cat", "dog"], {1, 2})


@pytest.mark.usefixtures("sites")
def test_weights_must_be_the_pinned_safetensors_of_the_architecture():
    torch.save(write_weights("w.safetensors", "squeezenet1_1"), "w.pth")
    assert "weights_only=True" in run("study", "new", "s", "--weights", "w.pth", *CONFIG, status=1)
    run("study", "new", "s", "--weights", "w.safetensors", "--freeze", *SMALL, *CONFIG)
    assert "frozen" in run("check", "s.toml", *CONFIG)
    run("study", "new", "other", "--weights", "w.safetensors", "--architecture", "squeezenet1_0", *CONFIG)
    assert "task.options.weights" in run("check", "other.toml", *CONFIG, status=1)
    write_weights("w.safetensors", "squeezenet1_1")
    assert "task.files" in run("check", "s.toml", *CONFIG, status=1)
    edit("s", r"\[task.files\]\n.*\n", "")
    with pytest.raises(OperatorError, match=r"task\.options\.weights"):
        load_study(Path("s.toml"))


@pytest.mark.usefixtures("sites")
@pytest.mark.parametrize(
    ("options", "error"),
    [
        (SMALL, None),
        ((*SMALL, "--group", "[0-9]+"), "task.options.group"),
        (("--architecture", "shufflenet_v2_x0_5"), "task.options.architecture"),
    ],
)
def test_differential_privacy_rejects_patients_and_batch_norm(options, error):
    run("study", "new", "s", *options, *CONFIG)
    edit("s", 'site_metrics = "shared"', "epsilon = 8.0")
    edit("s", "patience = .*", "")
    assert (error or "can run") in run("check", "s.toml", *CONFIG, status=int(bool(error)))


@pytest.mark.usefixtures("sites")
def test_private_draft_with_pretrained_weights_passes_the_check():
    network = build_network(ImageOptions(("a", "b")), None)
    save_file(network.state_dict(), "resnet18.safetensors")
    run("study", "new", "s", "--weights", "resnet18.safetensors", "--size", "32", "--epsilon", "8", *CONFIG)
    assert load_study(Path("s.toml")).privacy.epsilon == 8
    run("check", "s.toml", *CONFIG)


@pytest.mark.usefixtures("sites")
def test_augmentation_changes_only_training_and_resumes_exactly_with_any_workers():
    run("study", "new", "s", *SMALL, *CONFIG)
    edit("s", r'\["crop"\]', '["crop", "flip", "vertical-flip", "rotate", "color"]')
    edit("s", "batch_size = 32", "batch_size = 4")
    edit("s", "epochs = 10", "epochs = 2")
    trainer, saved = trainer_of("s"), []
    for dataset, is_same in ((trainer.task.training, False), (trainer.task.held_out, True)):
        (first, _), (second, _) = dataset.batches([torch.tensor([0])] * 2)
        assert first.equal(second) is is_same

    base = trainer.initial_model()
    whole = trainer.train(base, round=1, stop=Event(), checkpoint=lambda view: saved.append(view().copy()))
    assert len(saved) > 2
    assert trainer_of("s").train(base, round=1, stop=Event(), resume=saved[1]).weights == whole.weights != base

    parallel = trainer_of("s", workers=3)
    assert parallel.config_digest == trainer.config_digest
    assert parallel.train(base, round=1, stop=Event(), resume=saved[1]).weights == whole.weights
    thread_names = set()
    result = parallel.train(
        base, round=1, stop=Event(), checkpoint=lambda _: thread_names.update(t.name for t in threading.enumerate())
    )
    assert result == whole
    assert "decode_0" in thread_names


@pytest.mark.usefixtures("sites")
def test_prediction_agrees_with_the_exported_program_on_the_documented_inputs():
    run("study", "new", "s", *SMALL, *CONFIG)
    trainer, study = trainer_of("s"), load_study(Path("s.toml"))
    model = trainer.initial_model()
    save(Path("s/=loose.jpg"))
    lines, trained = [], id_keys(map(image_id, sorted(Path("s").glob("*/*"))[:3]))

    def find_trained(samples):
        is_trained = np.isin(samples.contents, trained)
        return Comparison(trained=is_trained, untrained=~is_trained, validated=~is_trained)

    options = {"report": lines.append, "find_trained": find_trained}
    assert predict_images(study, model, Path("s"), Path("out.csv"), Data("images", Path("s")), **options)[0] == 21
    assert "the 3 images" in lines[0]
    assert "of 17 images" in lines[1]
    loose, *rows = csv.DictReader(Path("out.csv").read_text().splitlines())
    assert (loose["file"], loose["label"]) == ("'=loose.jpg", "")
    program = torch.export.load(io.BytesIO(export_program(trainer.task, model, {}))).module()
    for row in rows:
        image = Image.open(Path("s", row["file"])).convert("RGB").resize((32, 32), Image.Resampling.BILINEAR)
        expected = program(torch.tensor(np.array(image)).permute(2, 0, 1)[None] / 255).softmax(1)[0].tolist()
        assert [float(row[f"probability_{name}"]) for name in ("ant", "cat", "dog")] == pytest.approx(
            expected, abs=1e-5
        )
        assert row["label"] == row["file"][:3].lower()
    shifted = PersonalizedModel(model, "network", EnsembleWeights(0.1, [0, 0, 99]))
    assert predict_images(study, model, Path("s"), Path("own.parquet"), personalized=shifted)[1]["dog"] == 21
    Path("s/ant/broken.png").write_bytes(b"")
    with pytest.raises(OperatorError, match=r"broken\.png"):
        predict_images(study, model, Path("s"), Path("none.csv"))
    assert not Path("none.csv").exists()


@pytest.mark.usefixtures("sites")
def test_follow_up_may_freeze_without_weights_and_an_export_as_weights_gives_a_warning():
    state = write_weights("w.safetensors", "squeezenet1_1")
    save_file(state, "export.safetensors", Schema(classes=("a", "b")).to_metadata())
    assert "initial" in run("study", "new", "s", "--weights", "export.safetensors", "--freeze", *SMALL, *CONFIG)
    assert "initial" not in run("study", "new", "t", "--weights", "w.safetensors", *SMALL, *CONFIG)
    edit("s", r"(?m)^weights = .*", "")
    with pytest.raises(OperatorError, match=r"task\.options\.freeze"):
        load_study(Path("s.toml"))
    Path("s.toml").write_text('initial = "study:t"\n' + Path("s.toml").read_text())
    assert load_study(Path("s.toml")).task.options["freeze"]


def test_classes_that_differ_only_in_case_are_reported(sites):
    write_classes(Path("n"), ["Dog"])
    output = run("study", "new", "pets", *SMALL, "--yes", *CONFIG)
    assert "differ only in case" in output


def test_sparse_label_does_not_select_a_few_images(sites):
    run("study", "new", "pets", *SMALL, "--yes", *CONFIG)
    study = load_study(Path("pets.toml"))
    files = sorted(path.relative_to("n") for path in Path("n").rglob("*.png"))
    rows = [f"{file},{'' if index % 5 else file.parent}\n" for index, file in enumerate(files)]
    Path("labels.csv").write_text("file,class\n" + "".join(rows))
    data = Data("images", Path("n"), labels=Path("labels.csv"))
    with pytest.raises(OperatorError, match="fewer than 10"):
        create_trainer(study, {study.task.data: data}, Machine(), Path("state"), None)
