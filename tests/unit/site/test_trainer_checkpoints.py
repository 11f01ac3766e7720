"""``federate_trainer`` with steps, checkpoints and callbacks. Here, each global model is half of the site's update."""

import contextlib
import importlib
import pickle
import shutil
from pathlib import Path

import pytest
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR

from appliance.common.errors import OperatorError
from appliance.site.pytorch.federated_trainer import LOWEST_VERSIONS
from p2pfl_node import federate_trainer
from tests.unit.site.trainer_checkpoints_helpers import (
    HalvingStudy,
    HuggingFace,
    KilledError,
    Lightning,
    Stream,
    assert_same,
    play,
    run_with_restarts,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory"), pytest.mark.filterwarnings("ignore")]


@pytest.fixture(params=[Lightning, HuggingFace])
def library(request):
    return request.param


@pytest.mark.ci_cases("Lightning-steps", "Lightning-streamed", "HuggingFace-epochs")
@pytest.mark.parametrize(
    ("length", "options"),
    [({"epochs": 3}, {}), ({"steps": 11}, {}), ({"steps": 11}, {"rows": Stream(), "validates": False})],
    ids=["epochs", "steps", "streamed"],
)
def test_trainer_that_resumes_itself_gets_the_uninterrupted_model(tmp_path, library, notices, length, options):
    with play(tmp_path / "calm", [1, 2, 3]) as calm:
        script = library(**options).run(calm, **length)
    with play(tmp_path / "killed", [1, 1, 2, 3, 3]) as killed:
        run_with_restarts(library, killed, (2, 7, 5), options, **length)

    assert_same(killed.final, calm.final)
    assert_same(script.module.layer.weight.detach(), calm.weight(3))
    assert script.rates == library(**options).run(None, **length).rates
    passes = [script.rows[start : start + 12] for start in (0, 12, 24)]
    assert all(sorted(rows) == list(range(12)) for rows in passes)
    assert passes[0] != passes[1]
    assert not notices


@pytest.mark.parametrize("length", [{"epochs": 4}, {"steps": 12}], ids=["epochs", "steps"])
def test_study_continues_an_earlier_runs_checkpoint(tmp_path, library, notices, length):
    alone = library().run(None, **length)
    earlier = shutil.move(library.checkpoints()[5], tmp_path)

    with play(tmp_path / "calm", [1, 2]) as calm:
        script = library().run(calm, checkpoint=earlier, **length)
    with play(tmp_path / "killed", [1, 2]) as killed:
        run_with_restarts(library, killed, (1, 4), {}, earlier, **length)

    assert script.rates == alone.rates[6:]
    assert_same(calm.weight(0), library.read_weight(Path(earlier)))
    assert_same(killed.final, calm.final)
    assert not notices


def test_trainer_validates_and_saves_only_global_models_and_keeps_the_best(tmp_path, library, notices):
    with play(tmp_path / "first", [1, 2, 3, 4]) as first:
        script = library().run(first, epochs=4, stops_early=True)
    models = [first.weight(version) for version in range(5)]
    assert_same(script.validated, [models[0], *models])
    assert_same([library.read_weight(path) for path in library.checkpoints()], models[1:])
    assert notices == {"early-stopping"}

    with play(tmp_path / "second", [1, 2, 3, 4]) as second:
        with contextlib.suppress(KilledError):
            library(best=models[2], fatal_step=10).run(second, epochs=4)
        script = library(best=models[2]).run(second, epochs=4)
    assert_same(script.best_weight(), models[2])


def test_plateau_scheduler_follows_the_global_model_through_restarts(tmp_path, library):
    options = {"create_scheduler": lambda optimizer, _: ReduceLROnPlateau(optimizer, factor=0.5, patience=0)}
    with play(tmp_path / "calm", [1, 2, 3, 4]) as calm:
        script = library(**options).run(calm, epochs=4, interval="epoch")
    with play(tmp_path / "killed", [1, 2, 2, 3, 4]) as killed:
        run_with_restarts(library, killed, (1, 4, 7), options, epochs=4, interval="epoch")

    assert script.rates[::3] == pytest.approx([1e-3, 1e-3, 5e-4, 2.5e-4])
    assert_same(killed.final, calm.final)


def test_plateau_scheduler_steps_once_in_a_round_of_several_epochs(tmp_path, library):
    script = library(create_scheduler=lambda optimizer, _: ReduceLROnPlateau(optimizer, factor=0.5, patience=0))
    with HalvingStudy(tmp_path, [1, 2, 3], epochs=2).running() as study:
        script.run(study, epochs=6, interval="epoch")

    assert script.rates[::3] == pytest.approx([1e-3] * 4 + [5e-4] * 2)


def test_trainer_takes_part_in_a_study_that_only_evaluates(tmp_path, library, notices):
    study = HalvingStudy(tmp_path, [0])
    study._rounds = []
    with study.running():
        script = library().run(study, epochs=2)

    assert (len(script.validated), script.rates, notices) == (2, [], set())


def test_lightning_saves_the_same_files_with_and_without_restarts(tmp_path):
    def run(name, fatal_steps):
        with HalvingStudy(tmp_path / name, [1, 2, 3], epochs=2).running() as study:
            for fatal_step in fatal_steps:
                script = Lightning(fatal_step=fatal_step)
                checkpoint = importlib.import_module("lightning.pytorch.callbacks").ModelCheckpoint
                script.further_callbacks = [
                    # Without a monitor, Lightning 2.1 itself alternates between best and best-v1.
                    checkpoint(name, "best", monitor="val_loss", mode="max", save_last=True),
                    checkpoint(name, every_n_epochs=3, save_top_k=-1),
                ]
                with contextlib.suppress(KilledError):
                    script.run(study, epochs=6)
        return {path.name: Lightning.read_weight(path) for path in Path(name).iterdir()}

    calm = run("calm", [None])
    assert sorted(calm) == ["best.ckpt", "epoch=3-step=12.ckpt", "epoch=5-step=18.ckpt", "last.ckpt"]
    assert_same(run("killed", [7, 7, None]), calm)


def test_lightning_with_steps_counts_passes_for_a_checkpoints_interval(tmp_path):
    script = Lightning()
    checkpoint = importlib.import_module("lightning.pytorch.callbacks").ModelCheckpoint
    script.further_callbacks = [checkpoint("rare", "{step}", every_n_epochs=5, save_top_k=-1)]
    with play(tmp_path, [1, 2, 3]) as study:
        script.run(study, steps=30)

    assert sorted(path.name for path in Path("rare").iterdir()) == ["step=20.ckpt", "step=30.ckpt"]


def test_lightning_with_steps_takes_a_pass_over_the_data_for_a_schedulers_epoch(tmp_path):
    options = {"create_scheduler": lambda optimizer, _: StepLR(optimizer, 1, 0.5)}
    with play(tmp_path, [1, 2]) as study:
        script = Lightning(**options).run(study, steps=10, interval="epoch")

    assert script.rates == Lightning(**options).run(None, steps=10, interval="epoch").rates


def test_hugging_face_ignores_its_own_damaged_checkpoint_after_a_restart(tmp_path):
    with play(tmp_path, [1, 2]) as study:
        with pytest.raises(KilledError):
            HuggingFace(fatal_step=4).run(study, epochs=2)
        (checkpoint,) = HuggingFace.checkpoints()
        (checkpoint / "trainer_state.json").unlink()
        script = HuggingFace().run(study, epochs=2, checkpoint=checkpoint)

    assert script.trainer.state.global_step == 6
    assert [entry["step"] for entry in script.trainer.state.log_history if "eval_loss" in entry] == [0, 3, 6]


def test_library_that_is_too_old_is_named(monkeypatch, library):
    for name in LOWEST_VERSIONS:
        monkeypatch.setitem(LOWEST_VERSIONS, name, "99.1")
    study = type("Study", (), {"arguments": {"site": "site.sock", "study": "s"}})
    with pytest.raises(OperatorError, match=r"(lightning|transformers) 99\.1"):
        library().run(study, epochs=1)


def test_lightning_callback_can_be_pickled_for_spawned_processes():
    trainer = importlib.import_module("lightning.pytorch").Trainer(logger=False)
    federate_trainer(trainer, train_samples=1, site="site.sock", study="s")
    copied = pickle.loads(pickle.dumps(trainer.callbacks[0]))  # noqa: S301 - its own bytes
    assert vars(copied).keys() == vars(trainer.callbacks[0]).keys()
