"""``federate`` compares the first values of a script's buffers, instead of loading the starting site's."""

import shutil

import pytest
import safetensors.torch
import torch
from torch import nn

from appliance.aggregation.model_description import read_description
from appliance.common.errors import OperatorError
from appliance.site.buffer_checks import DifferingBufferError
from appliance.site.pytorch.membership import DEFAULT_CHECKPOINTS
from p2pfl_node import federate
from tests.unit.site.one_site_study import AmendedStudy, OneSiteStudy, RepeatingStudy, stepping
from tests.unit.site.two_site_study import TwoSiteStudy

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]


def build(mean=(3.0, 4.0), running_mean=0.5):
    model = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))
    model[0].running_mean.fill_(running_mean)
    model.register_buffer("mean", torch.tensor(mean))
    model.register_buffer("mask", torch.tensor([True, False]))
    model[1].register_buffer("alias", model.mean)
    return model


def loop(study, model, **arguments):
    sizes = {"train_samples": 100, "val_samples": 100}
    return stepping(model, federate(model, lambda: {"loss": 1}, **sizes, **arguments, **study.arguments))


def start_at_other_site(study, model):
    next(loop(study, model))
    shutil.rmtree(DEFAULT_CHECKPOINTS)


def test_initial_model_lacks_the_buffers_and_the_first_round_trains_and_sends_the_sites_own(tmp_path, notices):
    model = build()
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        for _ in loop(study, model):
            model(torch.ones(3, 2))

    initial = safetensors.torch.load(study.models[0])
    assert not any(initial[name].any() for name in ("mean", "mask", "0.running_mean"))
    assert study.final["mean"].tolist() == model[1].alias.tolist() == [3, 4]
    assert study.final["mask"].tolist() == [1, 0]
    assert study.final["0.running_mean"].tolist() == pytest.approx([1 - 0.5 * 0.9**2] * 2)
    assert not notices


@pytest.mark.parametrize("starting", [(3.0, 4.0), (1.0, 1.0)])
def test_site_with_another_buffer_sends_nothing_and_tells_its_node_which_one(tmp_path, starting):
    with RepeatingStudy(tmp_path, [1]).running() as study:
        start_at_other_site(study, build(starting))
        assignment = study.assignment
        with pytest.raises(DifferingBufferError) as raised:
            next(loop(study, build((3.5, 4.0))))
        list(loop(study, build(starting)))

    assert raised.value.name == "mean"
    assert study.failures == [(1, DifferingBufferError.kind)]
    assert list(read_description(study.models[0]).buffers)[assignment.code_failure.buffer] == "mean"
    assert 1 not in study.models


def test_restart_from_the_scripts_own_checkpoint_repeats_the_first_round_with_the_first_buffers(tmp_path):
    resumed = build(running_mean=0.9)
    resumed[0].running_var.fill_(2)
    with OneSiteStudy(tmp_path, [1]).running() as study:
        next(loop(study, build()))
        list(loop(study, resumed))

    assert study.final["0.running_mean"].tolist() == [0.5, 0.5]
    assert study.final["0.running_var"].tolist() == [1, 1]


def test_site_that_joins_after_the_first_round_loads_the_global_buffers_with_a_notice(tmp_path, notices):
    late = build((3.5, 4.0))
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        first = loop(study, build())
        next(first)
        next(first)
        first.close()
        shutil.rmtree(DEFAULT_CHECKPOINTS)
        list(loop(study, late))

    assert late.mean.tolist() == [3, 4]
    assert "replaced-buffers" in notices


def test_difference_that_has_escaped_the_check_digits_gets_a_notice_in_the_second_round(tmp_path, notices):
    def other(own):
        return {"mean": own["mean"] + 1}

    with TwoSiteStudy(tmp_path, [1, 2], other).running() as study:
        model = nn.Linear(2, 1)
        model.register_buffer("mean", torch.tensor([3.0, 4.0]))
        list(loop(study, model))

    assert notices == {"replaced-buffers"}


def test_amendment_may_build_other_buffers_once_a_round_has_given_the_model_its_own(tmp_path, monkeypatch):
    study = AmendedStudy(tmp_path, monkeypatch, last=2)
    with study.training(1):
        list(loop(study, build()))

    study.amend()
    with study.trying(), pytest.raises(SystemExit):
        list(loop(study, build((3.5, 4.0))))
    with study.training(2):
        list(loop(study, build((3.5, 4.0))))

    assert study.failure is None
    assert study.final["mean"].tolist() == [3, 4]


def test_amendment_before_the_first_round_must_keep_the_buffers(tmp_path, monkeypatch):
    study = AmendedStudy(tmp_path, monkeypatch, last=2)
    with study.training():
        list(loop(study, build()))

    study.amend()
    with study.trying(), pytest.raises(SystemExit):
        list(loop(study, build()))
    assert study.failure is None
    with study.trying(), pytest.raises(OperatorError):
        list(loop(study, build((3.5, 4.0))))
    assert study.failure.kind == DifferingBufferError.kind
