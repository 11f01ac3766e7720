"""A script on a GPU continues after a restart, wherever it keeps its tensors."""

import pytest
import torch

from appliance.site.declared_tensors import DeclaredTensors
from tests.gpu.recipe_runs import assert_fedavg_with_and_without_kills
from tests.gpu.recipes import RECIPES, KeptAverage, Recipe
from tests.gpu.simulated_gpu import DEVICE
from tests.unit.site.conftest import script_directory  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("script_directory")


class FilledAverage(KeptAverage):
    def __init__(self, device):
        super().__init__(device)
        self.average.update({name: parameter.detach().clone() for name, parameter in self.model.named_parameters()})


class ListedAverage(Recipe):
    def __init__(self, device):
        super().__init__(device)
        self.state = {"average": [parameter.detach().clone() for parameter in self.trained()]}
        self.keep.append(self)

    def step(self, rows):
        super().step(rows)
        for average, parameter in zip(self.state["average"], self.trained(), strict=True):
            average.lerp_(parameter.detach(), 0.2)

    def outcome(self):
        return [self.shared(), [average.cpu() for average in self.state["average"]]]

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        """It takes the tensors as they come, as the EMAModel of diffusers does."""
        self.state = state


class ListInDictionary(ListedAverage):
    def __init__(self, device):
        super().__init__(device)
        self.keep = [self.optimizer, self.state]


class MovedInLoop(FilledAverage):
    def __init__(self, device):
        super().__init__("cpu")
        self.device = device

    def train_epoch(self):
        self.model.zero_grad()
        self.model.to(self.device)
        self.inputs = self.inputs.to(self.device)
        self.targets = self.targets.to(self.device)
        self.average.update({name: values.to(self.device) for name, values in self.average.items()})
        super().train_epoch()


@pytest.mark.parametrize("name", ["fused-adam", "master-weights", "shared-average", "kept-average"])
def test_recipe_gives_fedavg_with_and_without_kills(tmp_path_factory, name):
    assert_fedavg_with_and_without_kills(tmp_path_factory, lambda: RECIPES[name](DEVICE))


@pytest.mark.parametrize("kind", [FilledAverage, ListedAverage, ListInDictionary, MovedInLoop])
def test_kept_tensors_return_to_their_device(tmp_path_factory, kind):
    assert_fedavg_with_and_without_kills(tmp_path_factory, lambda: kind(DEVICE))


def test_frozen_weights_have_the_same_digest_as_on_a_cpu():
    weights = torch.rand(3, 2)
    on_cpu, on_gpu = (DeclaredTensors({}, None, {"weight": each}) for each in (weights, weights.to(DEVICE)))
    assert on_cpu.frozen_digests == on_gpu.frozen_digests
