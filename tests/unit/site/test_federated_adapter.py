"""``federate`` with a PEFT model, and the export of its adapter."""

import copy
import importlib

import pytest
import torch
from torch import nn

from appliance.site.pytorch.script_module import ScriptModule
from appliance.trainer_jobs.model.adapter_files import adapter_files, program_adapter
from p2pfl_node import declare_operators, federate
from tests.unit.site.one_site_study import OneSiteStudy

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("script_directory"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning"),  # the lowest versions' imports
]


@pytest.fixture
def peft():
    declare_operators()
    return importlib.import_module("peft")


def build_base():
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def add_adapter(peft, base, **settings):
    config = peft.LoraConfig(r=2, target_modules=["0"], modules_to_save=["2"], **settings)
    return peft.get_peft_model(copy.deepcopy(base), config)


@pytest.mark.parametrize(("is_nested", "use_dora"), [(False, False), (True, True)])
def test_exported_adapter_predicts_like_the_trained_model(tmp_path, peft, is_nested, use_dora):
    base = build_base()
    model = add_adapter(peft, base, use_dora=use_dora)
    model.peft_config["default"].base_model_name_or_path = "private/base"
    module = nn.ModuleDict({"network": model}) if is_nested else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    inputs = torch.randn(8, 4)
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        for _ in federate(module, lambda: {"loss": 1}, train_samples=8, val_samples=8, **study.arguments):
            model(inputs).square().mean().backward()
            optimizer.step()

    config, weights = program_adapter(study.models[2], None)
    for name, content in adapter_files(config, weights, {}).items():
        (tmp_path / name).write_bytes(content)
    loaded = peft.PeftModel.from_pretrained(base, tmp_path)

    torch.testing.assert_close(loaded.eval()(inputs), model.eval()(inputs))
    assert b"private/base" not in study.models[0]


def test_sites_may_differ_in_the_head_that_peft_has_replaced(peft):
    base = build_base()
    ours = ScriptModule(add_adapter(peft, base))
    base[2].reset_parameters()
    theirs = ScriptModule(add_adapter(peft, base))

    assert ours.frozen
    torch.testing.assert_close(ours.frozen, theirs.frozen)
