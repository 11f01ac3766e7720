"""``task.options.last_layer``: its drafts, its rules, and whole studies in the simulation."""

import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.aggregation.lda import discriminant
from appliance.aggregation.lda.queries import Query, read_query
from appliance.aggregation.serialization import network_arrays, read_metadata, with_metadata
from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.drafting.from_images import ImageChoices, draft_from_images
from appliance.drafting.study_text import Target
from appliance.federation.rounds.rollbacks import requested_target
from appliance.node.status.study_findings import study_findings
from appliance.protocol.settings import Data, Machine
from appliance.protocol.study_validation import stored_study_error
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.simulation import workers
from appliance.simulation.secure_sum import SiteBehavior
from appliance.simulation.simulation import Simulation
from appliance.study_setup.study_file import load_study
from appliance.tables.report_lines import WarningLine
from appliance.trainer.images.lda_trainer import LdaTrainer
from appliance.trainer.process.study_session import create_trainer
from tests.unit.trainer.images.digit_images import SMALL_ARCHITECTURE, write_digits, write_weights

pytestmark = pytest.mark.slow
WEIGHTS = Path("weights.safetensors")
CLASSES = ("0", "1", "2", "3")
MIN_ACCURACY = 0.6
"""The backbone is random, and chance is a third."""


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(workers, "count_workers", lambda *_, **__: 0)
    write_weights(WEIGHTS)
    write_digits(Path("validation"), dict.fromkeys("012", range(100, 110)))


def site(name, images):
    return Data("images", write_digits(Path(name).absolute(), images), Path("validation").absolute())


def mixed_sites():
    """Class 3 has too few images at each site."""
    parts = (range(20), range(20, 40), range(40, 60))
    return [site(f"mixed{part[0]}", dict.fromkeys("012", part) | {"3": part[:4]}) for part in parts]


def draft(sites, target=Target("images"), **choices):  # noqa: B008 - frozen
    choices = {"architecture": SMALL_ARCHITECTURE, "size": 32, "weights": WEIGHTS, "freeze": True, **choices}
    choices.setdefault("compute_last_layer", True)
    text = draft_from_images("s", sites, ImageChoices(classes=CLASSES, **choices), Path(), target).text
    Path("s.toml").write_text(text)
    return load_study(Path("s.toml"))


class Recorder(SiteBehavior):
    def __init__(self):
        self.rounds = {}

    def result(self, site, plan, base, result):
        self.rounds[plan.round] = (plan, read_query(plan.study, base), result)
        return result


def run(study, sites, rounds=3):
    shutil.rmtree("cache", ignore_errors=True)
    simulation = Simulation(study, sites, Path("cache").absolute(), Path().absolute())
    recorder = Recorder()
    metrics = list(simulation.run(rounds, study.aggregation, recorder))
    return simulation, metrics, list(recorder.rounds.values())


def test_layer_is_that_of_the_admitted_images_however_the_classes_are_divided():
    write_weights(WEIGHTS, "resnet18")  # the small network's random features hardly vary, so their rounding shows
    sites = mixed_sites()
    study = draft(sites, architecture="resnet18")
    simulation, metrics, rounds = run(study, sites)
    assert [query and query.step for _, query, _ in rounds] == [None, "counts", "moments", "losses", None]
    assert metrics[-1].accuracy > MIN_ACCURACY
    assert simulation.best_model == simulation.last_model
    assert read_query(study, simulation.best_model) is None
    assert study_findings(simulation._latest[1].state, members=3) == ([], [])
    assert rounds[2][0].first_cohort == tuple(simulation.names)  # the sites that were counted

    query = rounds[2][1]
    assert query.directions == (48 + 48) // 8
    pooled = create_trainer(
        study, {"images": site("pooled", dict.fromkeys("012", range(60)))}, Machine(), Path("state"), Path()
    )
    network = pooled.network.module.eval()
    network.fc = torch.nn.Identity()
    pixels, labels = next(iter(pooled.task.training.batches([torch.arange(180)])))
    features = network(pooled.task.inputs(pixels)).double().numpy(force=True)
    is_member = np.eye(4)[labels]
    totals = {"counts": is_member.sum(0), "sums": is_member.T @ features, "squares": np.square(features).sum(0)}

    by_class, _, class_rounds = run(study, [site(f"class{name}", {name: range(60)}) for name in "012"])
    class_query = class_rounds[2][1]
    active_by_class = np.minimum(is_member.T @ (features != 0), 50)
    assert class_query.rare == tuple(np.flatnonzero(active_by_class.sum(0) < 60))
    assert class_query.directions == query.directions

    for model, each in ((simulation.best_model, query), (by_class.best_model, class_query)):
        common = each.without_rare(features)
        expected, _ = discriminant.fit(each, totals | {"products": common.T @ common @ each.projection()})
        weights = network_arrays(model)["fc.weight"]
        scale = np.abs(expected).max() / np.abs(weights).max()  # the temperature
        np.testing.assert_allclose(scale * weights, expected, atol=1e-3 * np.abs(expected).max())


def test_training_continues_from_the_layer_with_compression_and_hidden_row_counts():
    sites = mixed_sites()
    study = draft(sites, freeze=False)
    study = replace(
        study,
        training=replace(study.training, epochs=1, learning_rate=1e-6),
        privacy=type(study.privacy)(exchange="sum"),
        delivery=replace(study.delivery, compression="int8"),
        aggregation=replace(study.aggregation, strategy="fedavgm"),
    )
    simulation, metrics, rounds = run(study, sites, rounds=4)

    assert network_arrays(rounds[4][2].weights).keys() == network_arrays(simulation.last_model).keys()
    assert min(metrics[3].accuracy, metrics[4].accuracy) > MIN_ACCURACY

    state = simulation._latest[1].state
    stored = {model.digest for model in state.lineage.models}
    assert requested_target(state, stored, 4, is_leading=True).version == 4
    with pytest.raises(OperatorError, match="last layer"):
        requested_target(state, stored, 3, is_leading=True)


def test_initial_model_can_not_skip_the_counts():
    initial_model = LdaTrainer.initial_model

    def ask_for_whole_covariance(self):
        model = initial_model(self)
        query = Query("moments", "fc.weight", "fc.bias", classes=4, features=1024, directions=1024)
        return b"".join(with_metadata(model, read_metadata(model) | query.to_metadata()))

    sites = mixed_sites()
    with mock.patch.object(LdaTrainer, "initial_model", ask_for_whole_covariance):
        study = draft(sites)
        model = Simulation(study, sites, Path("cache").absolute(), Path().absolute()).initial_model
    assert read_query(study, model).step == "counts"


def test_minimum_counts_persons_and_the_site_is_warned():
    data = site("patients", {"0": range(20), "1": range(20)})
    for number, file in enumerate(sorted((data.path / "1").iterdir())):
        file.rename(file.with_name(f"patient{number // 4}_{number}.png"))
    study = draft(mixed_sites())
    study.task.options["group"] = r"patient\d+|\d+_\d+"
    trainer = create_trainer(study, {"images": data}, Machine(), Path("state"), Path())

    query = Query("moments", "fc.weight", "fc.bias", classes=4, features=1024)
    assert trainer._answer(query, lambda _: None)["counts"].tolist() == [20, 0, 0, 0]
    assert any(isinstance(note, WarningLine) and "last_layer" in note for note in trainer.task.notes)


def test_study_pauses_if_fewer_than_two_classes_are_admitted():
    study = draft(mixed_sites())
    simulation, _, _ = run(study, [site(f"few{number}", {"0": range(12), "1": range(3)}) for number in range(3)])
    state = simulation._latest[1].state
    assert state.state == "paused"
    assert "last_layer" in state.lineage.head.because


def test_draft_computes_the_layer_only_where_it_can():
    sites = mixed_sites()
    assert draft(sites).rounds.last == 3
    assert draft(sites, freeze=False).computes_last_layer

    for arguments in (
        {"sites": sites, "weights": None, "freeze": False},
        {"sites": sites, "target": Target("images", members=2)},
        {"sites": sites, "architecture": "squeezenet1_1"},
        {"sites": [replace(sites[0], epsilon=3.0)]},
    ):
        with pytest.raises(OperatorError, match="--compute-last-layer"):
            draft(**arguments)


def test_draft_trains_unless_asked_and_names_the_option_if_a_site_lacks_a_class():
    def new(*options):
        arguments = ["study", "new", "s", "--weights", str(WEIGHTS), "--architecture", SMALL_ARCHITECTURE, "--freeze"]
        result = CliRunner().invoke(main, [*arguments, "--data", "images:whole", "--force", *options])
        assert result.exit_code == 0, result.output
        study = load_study(Path("s.toml"))
        return study.computes_last_layer, study.rounds.last, "--compute-last-layer" in result.stdout

    site("whole", dict.fromkeys("012", range(20)))
    site("part", dict.fromkeys("01", range(20, 40)))

    assert new() == (False, 30, False)
    assert new("--data", "images:part") == (False, 30, True)
    assert new(*(f"--class={name}" for name in CLASSES)) == (False, 30, True)
    assert new("--data", "images:part", "--compute-last-layer") == (True, 3, False)


def test_draft_names_a_rare_class_and_advises_training_if_too_few_images_remain():
    def warnings(counts):
        data = site("_".join(counts), {name: range(count) for name, count in counts.items()})
        choices = ImageChoices(architecture=SMALL_ARCHITECTURE, weights=WEIGHTS, freeze=True, compute_last_layer=True)
        result = draft_from_images("s", [replace(data, held_out=None)], choices, Path(), Target("images"))
        return " ".join(result.warnings)

    assert "7" in warnings({"0": 40, "1": 40, "7": 5})
    assert "remove --compute-last-layer" in warnings({"0": 60, "1": 9})


def test_trusted_sites_also_sum_the_sites_that_were_counted():
    sites = mixed_sites()
    study = draft(sites)
    simulation, _, rounds = run(replace(study, privacy=replace(study.privacy, trusted_sites=True)), sites)
    assert rounds[2][0].first_cohort == tuple(simulation.names)


def test_epsilon_sealed_updates_and_too_few_rounds_are_refused():
    study = draft(mixed_sites())
    assert not stored_study_error(study, PROTOCOL_VERSION)
    for invalid in (
        replace(study, privacy=replace(study.privacy, epsilon=3.0)),
        replace(study, privacy=type(study.privacy)(exchange="sealed", trusted_sites=True)),
        replace(study, rounds=replace(study.rounds, last=2)),
    ):
        assert "last" in stored_study_error(invalid, PROTOCOL_VERSION)


@pytest.mark.release
@pytest.mark.parametrize("architecture", ["convnext_tiny", "densenet121", "googlenet", "mobilenet_v3_small", "swin_t"])
def test_other_families_compute_their_layer(architecture):
    write_weights(WEIGHTS, architecture)
    sites = mixed_sites()
    _, metrics, _ = run(draft(sites, architecture=architecture), sites)
    assert metrics[-1].accuracy > MIN_ACCURACY
