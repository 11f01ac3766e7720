"""The state of optimizers and schedulers survives the disk exactly, without pickle."""

from collections import Counter, defaultdict, deque

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler
from torch.optim.swa_utils import SWALR

from appliance.common.errors import OperatorError
from appliance.site.pytorch.kept_state import KeptObjects, KeptStateStore
from appliance.site.pytorch.state_encoding import decode_state, encode_state

SCHEDULERS = {
    "milestones": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [1, 4]),
    "lambda": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda epoch: np.cos(epoch / 9)),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=9),
    "cyclic": lambda optimizer: lr_scheduler.CyclicLR(optimizer, 0.01, 0.1, step_size_up=2),
    "swa": lambda optimizer: SWALR(optimizer, 0.01),
    "sequential": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 5)], [4]
    ),
}


def test_values_keep_their_types():
    state = {
        0: [None, True, 2**70, float("inf"), "é", (1, 2), {3}, Counter({5: 1}), deque([1], 2), torch.bfloat16],
        (1, "a"): [np.float64(0.1), np.arange(4, dtype=np.uint32).reshape(2, 2), np.zeros(0)],
        "tensors": [torch.tensor(True), torch.rand(2, 3).bfloat16().T, torch.zeros(0, 2), torch.tensor(2**60 + 1)],
    }
    decoded = decode_state(memoryview(b"".join(encode_state(state))))
    assert repr(decoded) == repr(state)


def test_tensor_that_release_0_8_stored_without_a_device_is_on_the_cpu():
    stored = (
        b'4\x00\x00\x00\x00\x00\x00\x00["dict", [["a", ["tensor", ["float32", [2], [1]]]]]]\x00\x00\x80?\x00\x00\x00@'
    )
    assert decode_state(memoryview(stored))["a"].tolist() == [1, 2]


def test_tensor_of_a_device_that_the_site_has_lost_is_on_the_cpu():
    structure = b'["tensor", ["uint8", [1], [1], "cuda:99"]]'
    stored = len(structure).to_bytes(8, "little") + structure + b"\x07"
    assert decode_state(memoryview(stored)).tolist() == [7]


def test_list_keeps_the_tensors_that_an_optimizer_trains_and_leaves_others_alone(tmp_path):
    master, batch = torch.ones(1, requires_grad=True), torch.tensor([5.0])
    variables = {"masters": [master], "replay": [torch.zeros(1)]}
    store = KeptStateStore(tmp_path, KeptObjects([variables]))
    store.save(1)
    master.data += 1
    variables["replay"] = [batch]

    store.restore(1)
    assert variables["masters"][0] is master
    assert (master.item(), variables["replay"][0].item(), batch.item()) == (1, 0, 5)


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULERS)
def test_restored_optimizer_and_scheduler_continue_exactly(tmp_path, name):
    def train(steps, restores=False):
        weight = torch.ones(2, requires_grad=True)
        optimizer = torch.optim.AdamW([weight])
        scheduler = SCHEDULERS[name](optimizer)
        store = KeptStateStore(tmp_path, KeptObjects([optimizer, scheduler]))
        if restores:
            store.restore(1)
        for step in steps:
            if step == 3:
                store.save(1)
                weight.data.fill_(1)
            weight.grad = torch.tensor([1.0, step])
            optimizer.step()
            scheduler.step()
        return weight.tolist()

    assert train(range(7)) == train(range(3, 7), restores=True)


@pytest.mark.slow
def test_optimizer_that_accelerate_has_wrapped_releases_its_state_before_a_restore():
    from accelerate import Accelerator  # noqa: PLC0415 - it is slow to import

    layer = torch.nn.Linear(2, 2)
    optimizer = Accelerator(cpu=True).prepare(torch.optim.AdamW(layer.parameters()))
    layer(torch.ones(2)).sum().backward()
    optimizer.step()
    kept = KeptObjects([optimizer])

    states = kept.decode(memoryview(b"".join(kept.encode())))
    assert not optimizer.state
    kept.load(states)
    assert optimizer.state[layer.weight]["step"] == 1


def test_dictionary_is_restored_in_place(tmp_path):
    shadow = torch.ones(2)
    variables = {"shadow": shadow, "step": 1}
    store = KeptStateStore(tmp_path, KeptObjects([variables]))
    store.save(1)
    shadow += 1
    variables.update(step=2, later=True)

    store.restore(1)
    assert variables == {"shadow": shadow, "step": 1}
    assert shadow.tolist() == [1, 1]


class Custom:
    def state_dict(self):
        return {"inner": [object()]}

    def load_state_dict(self, state):
        raise AssertionError(state)


@pytest.mark.parametrize(("kept", "where"), [([None, 0.5], r"keep\[1\]"), ([Custom()], r"keep\[0\]\['inner'\]\[0\]")])
def test_object_that_can_not_be_stored_is_refused_by_its_place(kept, where):
    with pytest.raises(OperatorError, match=where):
        KeptObjects(kept)


def test_corrupt_state_is_an_error_once_and_is_not_removed(tmp_path):
    store = KeptStateStore(tmp_path, KeptObjects([]))
    store.save(1)
    [path] = tmp_path.iterdir()
    path.write_bytes(path.read_bytes()[:-1])

    with pytest.raises(OperatorError):
        store.restore(1)
    assert not store.rounds()
    assert len(list(tmp_path.iterdir())) == 1


def test_dense_tensor_keeps_its_memory_layout():
    channels_last = torch.rand(2, 3, 4, 5).to(memory_format=torch.channels_last)
    tensors = [channels_last, torch.rand(3).expand(2, 3), torch.rand(4, 4)[:, :2]]
    decoded = decode_state(memoryview(b"".join(encode_state(tensors))))

    torch.testing.assert_close(decoded, tensors, rtol=0, atol=0)
    assert decoded[0].stride() == channels_last.stride()


def test_nested_dictionaries_keep_their_types_after_a_restart(tmp_path):
    def build():
        return {"history": defaultdict(lambda: defaultdict(list))}

    before, after = build(), build()
    before["history"]["train"]["loss"].append(1)
    KeptStateStore(tmp_path, KeptObjects([before])).save(1)
    KeptStateStore(tmp_path, KeptObjects([after])).restore(1)

    after["history"]["train"]["accuracy"].append(2)
    assert after == {"history": {"train": {"loss": [1], "accuracy": [2]}}}


@pytest.mark.parametrize("wrap", [lambda loss: {"loss": loss}, torch.tensor])
def test_entries_that_begin_as_one_object_get_their_own_values(tmp_path, wrap):
    before = {"best": wrap(1), "last": wrap(2)}
    after = dict.fromkeys(before, wrap(0))
    KeptStateStore(tmp_path, KeptObjects([before])).save(1)
    KeptStateStore(tmp_path, KeptObjects([after])).restore(1)
    assert after == before
