"""Every trainable parameter trains, or is named."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from appliance.common.errors import OperatorError
from appliance.trainer.personalization.study_loss import StudyLoss
from appliance.trainer.task import Samples
from appliance.trainer.trainer import Trainer
from tests.unit.trainer.any_model_helpers import SETTINGS, CustomTask
from tests.unit.trainer.privacy.clipping_helpers import Call, linear, reentrant
from tests.unit.trainer.privacy.sample_isolation_helpers import DATA, noiseless, train

pytestmark = pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")


def plain(network, **hooks):
    return Trainer(SETTINGS, CustomTask(network, classes=4, **hooks))


def network(function, first=nn.Identity, last=linear):
    return lambda: nn.Sequential(first(), Call(linear(), function), last())


@pytest.mark.parametrize("first", [nn.Identity, linear])
@pytest.mark.parametrize(
    "create", [plain, partial(plain, micro_batches=3), noiseless], ids=["plain", "micro_batches", "private"]
)
def test_reentrant_checkpoint_does_not_change_the_update(create, first):
    trainer = create(network(reentrant, first))
    assert train(trainer) == train(create(network(lambda layer, rows: layer(rows), first)))
    assert "WARNING" not in trainer.dry_run(trainer.initial_model())


@pytest.mark.parametrize("create", [plain, noiseless])
@pytest.mark.parametrize("function", [partial(checkpoint, use_reentrant=True), lambda _, rows: rows])
def test_check_and_log_name_parameters_without_gradient(create, function, caplog):
    trainer = create(network(function))
    report = trainer.dry_run(trainer.initial_model())
    train(trainer)
    for text in (report, caplog.text):
        assert "1.layer.weight" in text
        assert "2.weight" not in text
    trainer = create(network(function, last=nn.Identity))
    with pytest.raises(OperatorError, match=r"1\.layer\.weight"):
        trainer.dry_run(trainer.initial_model())


def test_features_that_still_have_their_graph_train():
    assert train(plain(linear, training=Samples(linear()(DATA.features), DATA.targets)))


def test_personalization_differentiates_a_checkpointed_loss():
    task = CustomTask(linear, loss=partial(checkpoint, nn.functional.cross_entropy, use_reentrant=True))
    actual, expected = (StudyLoss(each).gradient(DATA.features, DATA.targets) for each in (task, CustomTask(linear)))
    assert torch.equal(actual, expected)
