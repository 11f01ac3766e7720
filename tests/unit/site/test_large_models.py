"""A program's large model passes through files on a disk, and gives the same values as a small one."""

import errno
import gc
import mmap
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

from appliance.common.errors import OperatorError
from appliance.site import mapped_file
from appliance.site.declared_tensors import DeclaredTensors
from appliance.site.mapped_file import MappedFile, store
from appliance.site.payloads import EncodedWeights
from appliance.site.program_model import ProgramModel

MEMORY = "/dev/shm"  # noqa: S108 - a file system in memory, which must not be chosen
LARGE = mapped_file.MIN_FILE_BYTES


def network():
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(1201, 1001, generator=generator)
    return {
        "flags": values[:7] > 0,
        "half": values.bfloat16(),
        "transposed": values.half().t(),
        "wide": values.double().reshape(1, -1),
        "counts": (100 * values[:9]).long(),
        "single": values,
        "step": torch.tensor(3),
        "nothing": torch.zeros(0, 3),
    }


def test_parts_give_the_bytes_and_digests_of_whole_tensors():
    weights = network()
    expected = {name: tensor.float() for name, tensor in weights.items()}
    decoded = safetensors.torch.load(bytes(EncodedWeights(weights)))
    assert all(decoded[name].equal(expected[name]) for name in expected)

    digests = DeclaredTensors({}, None, frozen={"half": weights["half"]}).frozen_digests
    unsplit = np.ma.masked_array(expected["half"].numpy())  # a subclass is hashed as a whole
    assert digests == DeclaredTensors({}, None, frozen={"half": unsplit}).frozen_digests


def test_state_dict_has_the_programs_dtypes_and_is_its_own_copy():
    weights = network()
    program = ProgramModel(weights)
    base = program.initial_model(b"")
    assert isinstance(base, MappedFile)

    for tensor in program.weights(base, restores_dtypes=True).values():
        tensor.zero_()
    loaded = program.weights(base, restores_dtypes=True)

    assert list(loaded) == list(weights)
    assert all(loaded[name].dtype == tensor.dtype and loaded[name].equal(tensor) for name, tensor in weights.items())


def test_model_may_be_larger_than_the_memory(tmp_path):
    size = 2 * os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with (tmp_path / "sparse").open("w+b") as file:
        file.truncate(size)
        content = MappedFile(file.fileno(), length=0, access=mmap.ACCESS_READ)
        content.descriptor = file.fileno()
        copy = mapped_file.writable_copy(content)
    copy[-1] = 1
    assert content[-1] == 0


@pytest.mark.parametrize("restores_dtypes", [False, True])
def test_tensors_of_many_loads_hold_no_further_files(restores_dtypes):
    program = ProgramModel({"w": torch.ones(LARGE, dtype=torch.bfloat16)})
    base = program.initial_model(b"")
    held = [program.weights(base, restores_dtypes=restores_dtypes)["w"]]
    descriptors = len(os.listdir("/proc/self/fd"))

    held += [program.weights(base, restores_dtypes=restores_dtypes)["w"] for _ in range(50)]
    assert len(os.listdir("/proc/self/fd")) <= descriptors

    del base, program
    gc.collect()
    assert all(tensor[-1] == 1 for tensor in held)


@pytest.mark.slow
def test_exit_handler_can_load_a_model():
    script = f"""
import atexit
atexit.register(lambda: print(writable_copy(content)[-1]))
from appliance.site.mapped_file import store, writable_copy
content = store([b"a" * {LARGE * 4}], {LARGE * 4})
"""
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stdout == b"97\n"


def directory_of(content):
    return Path(os.readlink(f"/proc/self/fd/{content.descriptor}")).parent


def test_file_is_never_in_memory_and_has_no_name(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", MEMORY)
    monkeypatch.delenv("P2PFL_CHECKPOINTS", raising=False)
    assert directory_of(store([bytes(LARGE)], LARGE)) != Path(MEMORY)

    monkeypatch.setattr(mapped_file, "_MEMORY_FILE_SYSTEMS", ())  # the tests' directory may be in memory
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    content = store([bytes(LARGE)], LARGE)
    assert directory_of(content) == tmp_path
    assert not list(tmp_path.iterdir())


def test_full_disk_is_named_before_and_while_writing(monkeypatch):
    with pytest.raises(OperatorError, match="TMPDIR"):
        store([], 2**60)

    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(mapped_file, "write_fully", fail)
    with pytest.raises(OperatorError, match=r"No space.*TMPDIR"):
        store([bytes(LARGE)], LARGE)


ROUND = """
import re, threading, time, torch
from pathlib import Path
from appliance.site.program_model import ProgramModel

def anonymous():
    return 1024 * int(re.search(r"RssAnon:\\s*(\\d+)", Path("/proc/self/status").read_text())[1])

def sample():
    while True:
        samples.append(anonymous())
        time.sleep(0.002)

torch.set_num_threads(1)
model = torch.nn.Sequential(torch.nn.Embedding(40_000, 1000, dtype=torch.bfloat16), torch.nn.Linear(1, 1, bias=False))
model[1].weight = model[0].weight
samples = [anonymous()]
threading.Thread(target=sample, daemon=True).start()
program = ProgramModel(model.state_dict())
base = program.initial_model(b"")
model.load_state_dict(program.weights(base, restores_dtypes=True))
for chunk in program.encode_update(model.state_dict(), lambda: base):
    pass
print((max(samples) - samples[0]) / model[0].weight.nbytes)
"""


@pytest.mark.slow
def test_round_adds_under_half_of_a_network_that_is_one_tied_tensor():
    printed = subprocess.check_output([sys.executable, "-c", ROUND], text=True)
    assert float(re.findall(r"\S+", printed)[-1]) < 0.5


@pytest.mark.release
def test_update_above_4_gib_is_encoded():
    weights = {"w": torch.ones(1, dtype=torch.bfloat16).expand(1100, 2**20)}
    encoded = EncodedWeights(weights)
    assert sum(map(len, encoded)) == len(encoded) > 2**32
