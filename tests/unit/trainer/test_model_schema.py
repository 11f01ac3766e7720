"""A custom task's models carry its class names and feature columns."""

import pytest
import torch

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Training
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer


class Pets(Task):
    name, classes = "pets", 2

    def network(self):
        return torch.nn.Linear(2, 2)


def trainer(**names):
    task = Pets(*[Samples(torch.zeros(12, 2), torch.zeros(12).long())] * 2)
    vars(task).update(names)
    return Trainer(Training(), task)


@pytest.mark.parametrize("attribute", ["class_names", "feature_columns"])
def test_initial_model_with_names_in_another_order_is_refused(attribute):
    ours, swapped, unnamed = trainer(**{attribute: ["cat", "dog"]}), trainer(**{attribute: ["dog", "cat"]}), trainer()
    model = ours.initial_model()
    assert ours.initial_model(model) == ours.initial_model(unnamed.initial_model(model)) == model
    assert len({ours.fingerprint, swapped.fingerprint, unnamed.fingerprint}) == 3
    with pytest.raises(OperatorError, match=r"\[cat, dog\].*\[dog, cat\]"):
        swapped.initial_model(model)
