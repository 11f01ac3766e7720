"""Each pattern gives the model and the metrics of an independent FedAvg, or stops with its cause."""

import pytest
import safetensors.torch
import torch

from appliance.common.errors import OperatorError
from appliance.site.own_model import SIMULATION_VARIABLE
from appliance.site.pytorch.evaluation import Evaluator
from tests.unit.site.one_site_study import OneSiteStudy
from tests.unit.site.plain_fedavg import average, run_fedavg
from tests.unit.site.training_patterns import PATTERNS, ROUNDS, Plain

pytestmark = pytest.mark.usefixtures("script_directory")


class PatternStudy(OneSiteStudy):
    """The script is the first site's. The second site's updates are given."""

    def __init__(self, folder, other_updates):
        super().__init__(folder, range(1, ROUNDS + 1))
        self._other_updates = other_updates

    def _aggregate(self, round_, update):
        own = safetensors.torch.load(bytes(update))
        return safetensors.torch.save(average([own, self._other_updates[round_ - 1]]))


@pytest.fixture(autouse=True)
def _without_compiled_code():
    torch.compiler.reset()
    yield
    torch.compiler.reset()


@pytest.fixture
def submitted_losses(monkeypatch):
    losses = []
    submit = Evaluator.submit

    def record(self, work, evaluation, samples):
        if work.study_round or not work._defines_metrics:
            losses.append(evaluation.metrics["loss"])
        submit(self, work, evaluation, samples)

    monkeypatch.setattr(Evaluator, "submit", record)
    return losses


@pytest.mark.parametrize("is_trial", [False, True], ids=["node", "trial"])
@pytest.mark.parametrize("pattern", PATTERNS.values(), ids=PATTERNS)
def test_pattern_gives_fedavg_or_stops_with_its_cause(
    tmp_path, monkeypatch, submitted_losses, notices, pattern, is_trial
):
    if is_trial:
        monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    expected = run_fedavg(pattern)
    study = PatternStudy(tmp_path, expected.updates[1])

    if pattern.cause and (is_trial or not pattern.needs_trial):
        with pytest.raises(OperatorError) as caught, study.running():
            pattern(0).join(**study.arguments)
        assert caught.value.kind == pattern.cause
        assert caught.value.remedy
        assert pattern.needs_trial or max(study.models) <= pattern.rounds_to_show, "the site has sent a wrong result"
        return

    with study.running():
        pattern(0).join(**study.arguments)
    torch.testing.assert_close(study.final, expected.model, rtol=0, atol=1e-6)
    assert submitted_losses == pytest.approx(expected.losses[0], abs=1e-6)
    assert not notices


@pytest.mark.parametrize(
    "name", ["MasterWeights", "FlatMasterWeights", "CopyInTheOptimizer", "ValidatedAverage", "LearnedCenter"]
)
def test_restarted_script_stops_again_before_it_sends_anything(tmp_path, name):
    pattern = PATTERNS[name]
    study = PatternStudy(tmp_path, run_fedavg(pattern).updates[1])

    with pytest.raises(OperatorError) as caught, study.running():  # noqa: PT012
        with pytest.raises(OperatorError):
            pattern(0).join(**study.arguments)
        pattern(0).join(**study.arguments)
    assert caught.value.kind == pattern.cause
    assert max(study.models) == pattern.rounds_to_show


def test_node_calls_evaluate_once_for_each_work_and_with_the_global_weights(tmp_path):
    seen = []

    class Unobservable(PATTERNS["BareParameters"]):
        def validate(self):
            seen.append(self.model[0].weight.clone())
            return super().validate()

    del PATTERNS["Unobservable"]
    with PatternStudy(tmp_path, run_fedavg(Plain).updates[1]).running() as study:
        Unobservable(0).join(**study.arguments)

    models = [study.models[0], *study.models.values()]
    torch.testing.assert_close(seen, [safetensors.torch.load(model)["0.weight"] for model in models])
