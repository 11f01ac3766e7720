"""``ScriptModule.load`` loads only what is exchanged, and honors the layers' own loading code."""

import pytest
import torch
from torch import nn

from appliance.site.pytorch.script_module import ScriptModule


def load_ones(model):
    module = ScriptModule(model)
    state = module.state_dict()
    module.load({name: torch.ones_like(state[name]) for name in state if name not in module.frozen})


class CountedKey(str):
    searches = 0

    def startswith(self, *arguments):
        CountedKey.searches += 1
        return super().startswith(*arguments)


def test_flat_list_is_loaded_without_searching_all_keys_for_each_layer():
    def count_searches(_, state, *__):
        for key in list(state):
            state[CountedKey(key)] = state.pop(key)

    model = nn.ModuleList(nn.Linear(1, 1) for _ in range(30))
    model._register_state_dict_hook(count_searches)
    load_ones(model)

    assert all(parameter == 1 for parameter in model.parameters())
    assert CountedKey.searches <= 4 * 60


def test_frozen_layer_is_not_loaded():
    model = nn.Sequential(nn.Linear(1, 1).requires_grad_(False), nn.Linear(1, 1))
    model[0]._register_load_state_dict_pre_hook(lambda *_: pytest.fail("it was loaded"))
    version = model[0].weight._version
    load_ones(model)
    assert model[0].weight._version == version


def test_hooks_may_rename_entries_and_see_the_loaded_weights():
    def shorten(_, state, prefix, __):
        state[prefix + "w"] = state.pop(prefix + "0.weight")

    def restore(state, prefix, *_):
        state[prefix + "0.weight"] = state.pop(prefix + "w")

    inner = nn.Sequential(nn.Linear(1, 1), nn.ReLU())
    inner._register_state_dict_hook(shorten)
    inner._register_load_state_dict_pre_hook(restore)
    seen = []
    inner[1].register_load_state_dict_post_hook(lambda *_: seen.append(inner[0].weight.item()))
    load_ones(nn.Sequential(inner))
    assert seen == [1]


class OwnLoading(nn.Linear):
    def _load_from_state_dict(self, state, prefix, *arguments):
        self.total = state[prefix + "weight"] + state[prefix + "bias"]
        super()._load_from_state_dict(state, prefix, *arguments)


class OwnRootLoading(nn.Linear):
    def load_state_dict(self, state):
        self.total = state["weight"] + state["bias"]
        return super().load_state_dict(state)


@pytest.mark.parametrize("kind", [OwnLoading, OwnRootLoading])
def test_layer_with_its_own_loading_gets_its_frozen_entries_too(kind):
    model = kind(1, 1)
    model.bias.requires_grad_(False).fill_(2)
    load_ones(model)
    assert model.total == 3


def test_tensor_of_another_shape_is_an_error():
    with pytest.raises(RuntimeError):
        ScriptModule(nn.Linear(1, 1)).load({"weight": torch.ones(2, 2)})
