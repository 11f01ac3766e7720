"""A sample reaches a private round's result only through its own clipped gradient and score."""

import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.trainer.task import Samples, Stored
from tests.unit.trainer.privacy.clipping_helpers import Call, Remembering, embedding, linear
from tests.unit.trainer.privacy.sample_isolation_helpers import FEATURES, LABELS, noiseless, picky, train

STATEFUL = {
    **{way: lambda way=way: Remembering(way) for way in Remembering.WAYS},
    "max_norm": lambda: embedding(max_norm=0.1),
    "mixing": lambda: Call(linear(), lambda layer, rows: layer(rows.cumsum(0))),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STATEFUL)
def test_evaluation_leaves_no_trace_in_the_update_or_in_other_scores(name):
    expected = train(noiseless(STATEFUL[name]))
    assert train(noiseless(STATEFUL[name], held_out=Samples(FEATURES - 9, LABELS))).weights == expected.weights
    reordered = noiseless(STATEFUL[name], held_out=Samples(FEATURES.flip(0), LABELS.flip(0)))
    reordered.evaluate(reordered.initial_model())  # exact, for this site only
    assert train(reordered) == expected


class Files(list):
    def __getitem__(self, index):
        return tuple(super().__getitem__(index))


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 5])
@pytest.mark.parametrize(
    "sample",
    [None, (torch.ones(5), 0), (torch.ones(4).double(), 0), (torch.ones(4), 0.5), (torch.full([4], 99.0), 0)],
    ids=["unreadable", "shape", "dtype", "label", "assertion"],
)
def test_failing_sample_counts_as_absent_and_fails_only_the_check(sample, index):
    good = list(zip(FEATURES, LABELS.tolist(), strict=True))
    data = Stored(Files([*good[:index], sample, *good[index:]]))
    trainer = noiseless(picky, data, data)
    assert train(trainer) == train(noiseless(picky))
    assert trainer.evaluate_loaded().samples == len(good)
    with pytest.raises((OperatorError, AssertionError, RuntimeError)):
        trainer.dry_run(trainer.initial_model())


@pytest.mark.parametrize(("part", "name"), [("training", "noise alone"), ("held_out", "validation")])
def test_task_that_fails_on_all_samples_fails_the_round(part, name):
    with pytest.raises(OperatorError, match=name):
        train(noiseless(picky, **{part: Samples(FEATURES + 99, LABELS)}))


def test_initial_model_of_lazy_network_has_no_values_of_a_sample():
    def network():
        return nn.Sequential(Remembering("first"), nn.LazyLinear(4))

    assert noiseless(network).initial_model() == noiseless(network, Samples(-FEATURES, LABELS)).initial_model()


def test_diverged_round_is_charged():
    charged = []
    with pytest.raises(OperatorError, match="diverged"):
        train(noiseless(linear, charge=charged.append, schedule=lambda *_: torch.inf))
    assert len(charged) == 1
