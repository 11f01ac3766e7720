"""Resumed training gives the same bytes as uninterrupted training."""

import threading
from collections.abc import Callable

import msgspec
import numpy as np
import pytest
import torch

from appliance.aggregation.serialization import parse, read_layout, serialize
from appliance.common.errors import RemoteError
from appliance.protocol.settings import Machine, Training
from appliance.trainer.datasets.shards import Shard
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer, TrainingResult
from appliance.trainer.training.checkpoint import StateView, TrainingState, restore_state, view_state
from appliance.trainer.training.optimizers import Adam
from appliance.trainer.training.shared_tensors import Network
from tests.unit.trainer.trainer_helpers import digits

SETTINGS = Training(epochs=3, batch_size=50)
BATCHES = 6
"""Per epoch, over a fifth of the digits' training images."""


def interrupted(trainer: Trainer, base: bytes, after: int, resume: TrainingState | None = None) -> TrainingState:
    """Train for ``after`` mini-batches, and return the state at that point."""
    stop, done, states = threading.Event(), [0], []

    def after_batch(view: Callable[[], StateView]) -> None:
        done[0] += 1
        if done[0] == after:
            states.append(view().copy())
            stop.set()

    result = trainer.train(base, round=4, stop=stop, resume=resume, checkpoint=after_batch)
    assert len(states) == 1
    assert (result is None) or after == 3 * BATCHES
    return states[0]


def resumed(base: bytes, state: TrainingState | None) -> TrainingResult:
    """Train from a state to the end, in a new trainer that shares nothing else with the previous one."""
    result = Trainer(SETTINGS, AnnTask(digits())).train(base, round=4, stop=threading.Event(), resume=state)
    assert result is not None
    return result


@pytest.mark.slow
@pytest.mark.parametrize("after", [1, 4, BATCHES, BATCHES + 1, 2 * BATCHES, 3 * BATCHES])
def test_resumed_training_is_bit_identical(after: int) -> None:
    trainer = Trainer(SETTINGS, AnnTask(digits()))
    base = trainer.initial_model()
    state = interrupted(trainer, base, after)
    assert BATCHES * state.epoch + state.batches == after
    assert resumed(base, state) == resumed(base, None)


@pytest.mark.slow
def test_training_interrupted_after_every_batch_is_bit_identical() -> None:
    trainer = Trainer(SETTINGS, AnnTask(digits()))
    base = trainer.initial_model()
    state: TrainingState | None = None
    for _ in range(3 * BATCHES - 1):
        state = interrupted(trainer, base, 1, state)
    assert state is not None
    assert (state.epoch, state.batches) == (2, BATCHES - 1)
    assert resumed(base, state) == resumed(base, None)


@pytest.mark.slow
def test_captured_state_is_snapshot_without_side_effects() -> None:
    trainer = Trainer(SETTINGS, AnnTask(digits()))
    base = trainer.initial_model()
    states: list[TrainingState] = []
    result = trainer.train(base, round=4, stop=threading.Event(), checkpoint=lambda view: states.append(view().copy()))
    assert result == resumed(base, None)
    assert len({bytes(state.tensors) for state in states}) == len(states) == 3 * BATCHES
    assert all(resumed(base, state) == result for state in states[::7])


def test_progress_continues_from_resumed_state() -> None:
    trainer = Trainer(SETTINGS, AnnTask(digits()))
    base = trainer.initial_model()
    state = interrupted(trainer, base, BATCHES + 3)
    seen: list[float] = []
    trainer.train(
        base,
        round=4,
        stop=threading.Event(),
        resume=state,
        progress=lambda epoch, fraction: seen.append(epoch + fraction),
    )
    assert seen[0] == 1.5
    assert seen == sorted(seen)
    assert seen[-1] == 3.0


class _Linear(Task):
    name = "linear"

    def __init__(self, outputs: int) -> None:
        samples = Samples(torch.zeros(1, 3), torch.zeros(1, dtype=torch.int64))
        super().__init__(samples, samples)
        self._outputs = outputs

    def network(self) -> torch.nn.Module:
        return torch.nn.Linear(3, self._outputs)


def test_state_restores_network_and_optimizer_and_rejects_other_network() -> None:
    ours, again, other = (Network(_Linear(outputs), seed) for outputs, seed in ((2, 0), (2, 1), (4, 0)))
    adam, restored, mismatched = (Adam(network.parameters, 1e-2) for network in (ours, again, other))
    adam.step([torch.ones_like(parameter) for parameter in ours.parameters])
    state = view_state(ours, adam, 1, 2).copy()
    restore_state(state, again, restored)
    assert view_state(again, restored, 1, 2).copy() == state
    assert restored.state_dict()["count.0"] == 1.0
    with pytest.raises(RemoteError, match="different network or optimizer"):
        restore_state(state, other, mismatched)


def test_state_view_shares_memory_with_network_and_is_canonical_safetensors() -> None:
    network = Network(_Linear(2), 0)
    view = view_state(network, Adam(network.parameters, 1e-2), 0, 1)
    before = view.copy().tensors
    network.parameters[0].detach().fill_(7.0)
    after = view.copy().tensors
    assert after != before
    arrays = parse(after, read_layout(after))
    assert (arrays["model.weight"] == 7.0).all()
    assert after == serialize(arrays, read_layout(after))


def test_config_digest_covers_settings_and_data_but_not_schedule() -> None:
    shard = digits()
    changed = shard.training.images.copy()
    changed[0, 0, 0] ^= 1
    whole = Trainer(SETTINGS, AnnTask(shard)).config_digest
    assert Trainer(SETTINGS, AnnTask(shard), Machine(checkpoint_s=1.0, hours=("a",))).config_digest == whole
    changes = ({"seed": 1}, {"epochs": 2}, {"batch_size": 7}, {"learning_rate": 7.0})
    others = [
        *(Trainer(msgspec.structs.replace(SETTINGS, **change), AnnTask(shard)).config_digest for change in changes),
        Trainer(SETTINGS, AnnTask(Shard(1, shard.training, shard.held_out))).config_digest,
        Trainer(SETTINGS, AnnTask(Shard(0, shard.training.take(np.arange(9)), shard.held_out))).config_digest,
        Trainer(
            SETTINGS, AnnTask(Shard(0, type(shard.training)(changed, shard.training.labels), shard.held_out))
        ).config_digest,
    ]
    assert len({whole, *others}) == 1 + len(others)
