"""Personalization follows the study's loss and schedule, and is used only if no worse than the global model."""

from threading import Event

import pytest
import torch
from torch import nn
from torch.nn import functional

from appliance.aggregation.column_statistics import with_statistics
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.settings import Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.personalization.acceptance import rejection_reason
from appliance.trainer.personalization.cross_fitting import OutOfFoldLogits
from appliance.trainer.personalization.ensemble import EnsembleModule, load_local_network, load_personalized
from appliance.trainer.personalization.ensemble_weights import fit_offset
from appliance.trainer.personalization.federation_gain import NO_ENSEMBLE
from appliance.trainer.personalization.local_model import DID_NOT_TRAIN, HAS_LOCAL_LAYERS, ONLY_VALIDATES, LocalModel
from appliance.trainer.personalization.store import LocalModelStore
from appliance.trainer.personalization.study_loss import StudyLoss
from appliance.trainer.tabular import boosting
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.tabular.tree_model import load_trees
from appliance.trainer.task import Samples, Stored
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.shared_tensors import Network
from tests.unit.trainer.personalization.local_model_helpers import Sums, samples

pytestmark = pytest.mark.slow

TRAINING = Training(learning_rate=0.05, batch_size=128)
WEIGHTS = torch.tensor([1.0, 20.0])
OPTIONS = {"label": "y", "classes": ["no", "yes"], "numbers": ["a", "b", "c"], "hidden": [], "class_weights": [1, 20]}


class Weighted(Sums):
    def loss(self, outputs, targets):
        return functional.cross_entropy(outputs, targets, WEIGHTS.to(outputs))


class Focal(Sums):
    def loss(self, outputs, targets):
        losses = functional.cross_entropy(outputs, targets, reduction="none")
        return (WEIGHTS.to(outputs)[targets] / 21 * (1 - (-losses).exp()) ** 2 * losses).mean()


class WeightedLoop(Sums):
    """Weights the classes in its own loop, which ``loss`` doesn't show."""

    def fit(self, network, settings, tell):
        optimizer = torch.optim.SGD(network.parameters(), 0.5)
        features, targets = self.training.features.to(self.device), self.training.targets.to(self.device)
        for _ in range(10):
            optimizer.zero_grad()
            functional.cross_entropy(network(features), targets, WEIGHTS.to(self.device)).backward()
            optimizer.step()


def weighted_table(training, held_out):
    return TabularTask(parse_options(OPTIONS), training, held_out, 0)


def frauds(rows, seed):
    """Return samples of which about 5 % are positive, with so much noise that an unweighted model finds almost none."""
    random = torch.Generator().manual_seed(seed)
    features = torch.randn(rows, 3, generator=random)
    return Samples(features, (features[:, 0] + 2 * torch.randn(rows, generator=random) > 3.7).long())


def train_global(task, rounds=3, settings=TRAINING):
    trainer = Trainer(settings, task)
    model = trainer.initial_model()
    if task.table is not None:
        model = with_statistics(model, trainer.column_sums().pooled_statistics())
    for round_ in range(1, rounds + 1):
        model = trainer.train(model, round=round_, stop=Event()).weights
    return model


def personalize(directory, trainer, model, last=8, watch="loss"):
    """Return the reported gain, and the personalized network or None."""
    task, gains, digest = trainer.task, [], compute_digest(model)
    settings = {"task": TaskSettings("tabular", "table", options=OPTIONS)} if task.name == "tabular" else {}
    study = Study("study", training=trainer.settings, rounds=Rounds(last=last, watch=watch), **settings)
    local_model = LocalModel(trainer, study, directory, save_interval_s=0, clock=system_clock)
    local_model.enqueue(digest)
    local_model.run(Event(), lambda _: model, gains.append)
    (gain,) = gains
    if gain.own is None:
        with pytest.raises(OperatorError) as error:
            load_personalized(directory, study.name, digest)
        assert str(error.value) == gain.why
        return gain, None
    personalized = load_personalized(directory, study.name, digest)
    local = load_local_network(personalized.kind, personalized.model, Network(task, 0).load)
    return gain, EnsembleModule(Network(task, 0).load(model), local, personalized.weights)


def recall(network, rows):
    return float(network(rows.features).argmax(1)[rows.targets == 1].float().mean())


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("create_task", [Weighted, Focal, WeightedLoop, weighted_table])
def test_default_prediction_keeps_recall_of_upweighted_class(tmp_path, create_task, seed):
    task, test = create_task(frauds(1200, seed), frauds(400, 10 + seed)), frauds(5000, 20)
    model = train_global(create_task(frauds(2500, 30 + seed), task.held_out))
    gain, personalized = personalize(tmp_path, Trainer(TRAINING, task), model)
    global_network = Network(task, 0).load(model)
    assert recall(global_network, test) > 0.5
    assert recall(personalized or global_network, test) > 0.85 * recall(global_network, test)
    assert gain.together.loss == pytest.approx(
        task.loss(global_network(task.held_out.features), task.held_out.targets).item(), abs=1e-5
    )
    assert gain.saved == pytest.approx(gain.alone.loss - gain.effective_metrics.loss, abs=1e-5)
    assert gain.effective_metrics.loss <= gain.together.loss


@pytest.mark.parametrize("create_task", [Weighted, Focal, weighted_table])
def test_poor_global_model_is_personalized_with_class_weights(tmp_path, create_task):
    task, test = create_task(frauds(1200, 0), frauds(600, 1)), frauds(5000, 2)
    unrelated = Samples(frauds(1200, 3).features, torch.zeros(1200).long())
    _, personalized = personalize(tmp_path, Trainer(TRAINING, task), train_global(create_task(unrelated, test), 1))
    assert recall(personalized, test) > 0.45


def test_trees_use_class_weights():
    trees = boosting.fit_trees(weighted_table(frauds(3000, 0), frauds(1000, 1)), seed=0, threads=1, should_stop=bool)
    assert recall(load_trees(trees), frauds(5000, 2)) > 0.45


def test_site_too_small_for_a_tree_trains_network(tmp_path):
    task = weighted_table(samples(16), samples(30, 1))
    personalize(tmp_path, Trainer(TRAINING, task), train_global(task))
    record = LocalModelStore(tmp_path).get("study")
    assert (record.kind, record.why) == ("network", "")


@pytest.mark.parametrize("kind", [Sums, Weighted, Focal])
def test_offset_minimizes_study_loss(kind):
    rows = frauds(5000, 0)
    loss, logits = StudyLoss(kind(rows, rows)), rows.features[:, :2].flip(1) * torch.tensor([0.0, 1.0])
    lowest = min(loss(logits + torch.tensor([0.0, bias]), rows.targets) for bias in torch.arange(-5, 5, 0.05).tolist())
    assert loss(logits + fit_offset(loss, logits, rows.targets), rows.targets) < 1.001 * lowest
    assert loss.upweighted_classes == ([] if kind is Sums else [1])


def test_early_stopping_on_noise_gives_no_out_of_fold_advantage():
    """Of 200 random epochs, one is far better than the mean on all samples, but not on those it wasn't chosen on."""
    rows, random = samples(20), torch.Generator().manual_seed(0)
    loss, lowest, cross_fitted = StudyLoss(Sums(rows, rows)), [], []
    for _ in range(5):
        out_of_fold, epochs = OutOfFoldLogits(loss), torch.randn(200, 20, 2, generator=random)
        for logits in epochs:
            out_of_fold.add_epoch(logits, rows.targets)
        lowest.append(min(loss(logits, rows.targets) for logits in epochs))
        cross_fitted.append(loss(OutOfFoldLogits(loss, out_of_fold.to_bytes()).logits, rows.targets))
    assert sum(lowest) / 5 < 0.55
    assert sum(cross_fitted) / 5 > 0.7


@pytest.mark.parametrize(
    ("kind", "watched", "margins", "targets", "cause"),
    [
        (Sums, ACCURACY, [-2, -2, 2, 2], [0, 0, 1, 1], ""),
        (Sums, ACCURACY, [-0.1, -0.1, 0.1, 0.1], [0, 0, 1, 1], ""),
        (Sums, ACCURACY, [-0.05, -0.1, 0.1, 0.1], [0, 0, 1, 1], "loss"),
        (Sums, ACCURACY, [-9, 0.1, 9, 9], [0, 0, 1, 1], "accuracy"),
        (Sums, MetricSpec("auroc", "higher"), [-9, -9, -9, -9], [0, 0, 0, 0], "auroc is undefined"),
        (Sums, LOSS, [-9, -9, 9, -0.1], [0, 0, 1, 1], ""),
        (Weighted, LOSS, [-9, -9, 9, -0.1], [0, 0, 1, 1], "recall"),
        (Weighted, LOSS, [-9, -9, -9, -9], [0, 0, 0, 0], "lacks an upweighted class"),
    ],
)
def test_personalized_model_is_rejected_if_worse_in_any_respect(kind, watched, margins, targets, cause):
    task = kind(samples(20), samples(20))
    logits, global_logits = (torch.tensor([[0.0, x] for x in each]) for each in (margins, [-0.1, -0.1, 0.1, 0.1]))
    reason = rejection_reason(
        Trainer(TRAINING, task), StudyLoss(task), logits, global_logits, torch.tensor(targets), watched=watched
    )
    assert cause in reason
    assert bool(reason) == bool(cause)


def test_personalized_model_in_use_is_no_worse_on_validation_set(tmp_path):
    model, outcomes = train_global(Sums(samples(1000, 50), samples(20)), 6), set()
    for seed in range(5):
        task = Sums(samples(30, seed), samples(25, 20 + seed))
        task.training.targets[: 2 * seed] = 0  # label noise
        _, personalized = personalize(tmp_path / str(seed), Trainer(TRAINING, task), model, 12, "accuracy")
        outcomes.add(personalized is None)
        if personalized is not None:
            networks = personalized, personalized.common
            own, common = (
                Trainer(TRAINING, task).evaluator.evaluate(each.to(task.device)).metrics() for each in networks
            )
            assert own.loss <= common.loss
            assert own.accuracy >= common.accuracy
    assert outcomes == {False, True}


SCHEDULES = {
    "warm-up by round": (lambda round_, _: min(1.0, (round_ - 1) / 3), 12),
    "warm-up in each round": (lambda _, share: share, 12),
    "zero for longer than the patience": (lambda round_, _: float(round_ > 15), 27),
    "zero for 60 rounds of an endless study": (lambda round_, _: float(round_ > 60), None),
    "inverse square root": (lambda round_, _: round_**-0.5, 12),
    "a table of the study's rounds": (lambda round_, _: dict.fromkeys(range(1, 13), 1.0)[round_], 12),
}


@pytest.mark.parametrize(("schedule", "last"), SCHEDULES.values(), ids=SCHEDULES)
def test_local_model_trains_under_schedule(tmp_path, schedule, last):
    task = Sums(samples(400), samples(100, 1))
    model = train_global(task)
    task.schedule = schedule
    gain, _ = personalize(tmp_path, Trainer(TRAINING, task), model, last)
    assert gain.alone.accuracy > 0.9


def test_local_training_equals_rounds_of_study_at_one_site(tmp_path):
    task, settings = Sums(samples(200), samples(100, 1)), Training(learning_rate=0.01, epochs=2)
    task.schedule = lambda round_, share: round_ * share
    model = train_global(task, 3, settings)
    personalize(tmp_path, Trainer(settings, task), model, 3)
    assert LocalModelStore(tmp_path).get("study").model == compute_digest(model)


@pytest.mark.parametrize("rate", [0.0, float("nan")])
def test_no_benefit_is_claimed_over_untrained_local_model(tmp_path, rate):
    task = Sums(samples(400), samples(100, 1))
    model = train_global(task)
    task.schedule = lambda *_: rate
    gain, _ = personalize(tmp_path, Trainer(TRAINING, task), model)
    assert (gain.why, gain.alone, gain.is_beneficial) == (DID_NOT_TRAIN, None, None)


class OneVersusRest(Sums):
    def loss(self, outputs, targets):
        return functional.binary_cross_entropy_with_logits(outputs, functional.one_hot(targets, 2).float())


class MultiLabel(Sums):
    classes, multi_label = 3, True

    def __init__(self, *datasets):
        super().__init__(*(Samples(rows.features, (rows.features > 0).long()) for rows in datasets))

    def network(self):
        return nn.Linear(3, 3)


class NamedOutputs(Sums):
    class Model(nn.Linear):
        def forward(self, rows):
            return {"logits": super().forward(rows)}

    def network(self):
        return self.Model(3, 2)


@pytest.mark.parametrize(
    ("kind", "cause"), [(OneVersusRest, "softmax"), (MultiLabel, NO_ENSEMBLE), (NamedOutputs, NO_ENSEMBLE)]
)
def test_task_without_ensemble_is_compared_and_names_reason(tmp_path, kind, cause):
    task = kind(samples(400), samples(100, 1))
    gain, personalized = personalize(tmp_path, Trainer(TRAINING, task), train_global(task, 1))
    assert personalized is None
    assert cause in gain.why
    assert gain.alone.loss < gain.together.loss


class LocalNorm(Sums):
    local_layers = (nn.BatchNorm1d,)

    def network(self):
        return nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2))


def test_local_layers_are_left_untouched(tmp_path):
    trainer = Trainer(TRAINING, LocalNorm(samples(400), samples(100, 1)))
    model = trainer.train(trainer.initial_model(), round=1, stop=Event()).weights
    metrics = trainer.evaluate(model)
    before = {name: tensor.clone() for name, tensor in trainer.network.local_tensors().items()}
    gain, _ = personalize(tmp_path, trainer, model)
    assert (gain.why, gain.together) == (HAS_LOCAL_LAYERS, metrics)
    torch.testing.assert_close(trainer.network.local_tensors(), before, rtol=0, atol=0)


def test_site_that_only_validates_trains_no_local_model(tmp_path):
    task = Sums(samples(400), samples(100, 1))
    gain, _ = personalize(tmp_path, Trainer(TRAINING, task, may_train=False), train_global(task))
    assert gain.why == ONLY_VALIDATES
    assert LocalModelStore(tmp_path).get("study").model is None


class Sequences(Sums):
    def inputs(self, features):
        return features.mean(1)


def test_samples_of_different_sizes_are_compared(tmp_path):
    def sequences(rows):
        pairs = enumerate(zip(rows.features, rows.targets, strict=True))
        return Stored([(features.expand(1 + index % 3, 3), target) for index, (features, target) in pairs])

    task, settings = Sequences(sequences(samples(30)), sequences(samples(20, 1))), Training(batch_size=1)
    gain, _ = personalize(tmp_path, Trainer(settings, task), train_global(task, 1, settings), 2)
    assert gain.alone.samples == 20
