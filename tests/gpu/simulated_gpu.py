"""A second PyTorch device that computes on the CPU, but follows CUDA's rules. It needs no GPU and no compiler.

    python -m pytest -p tests.gpu.simulated_gpu tests/unit/trainer    as a plug-in
    python -m tests.gpu.simulated_gpu trainer                         as p2pfl-node

It is a PrivateUse1 backend in Python, an experimental API of PyTorch 2.13. ``trainer.device = "auto"`` selects it.

Modelled: an operation on tensors of two devices raises, except for scalars, copies and CPU indices; ``numpy()`` raises;
the device has its own random generator; a forked child can't use it once the parent has; and after an index out of
range, every later operation raises, as after a device-side assert.
Not modelled: CUDA's kernels and their rounding, asynchronous errors, memory limits, autocast, sparse tensors and lazy
buffers.
"""

import importlib
import os

import pytest
import torch
from torch import Tensor
from torch.utils import backend_registration
from torch.utils._pytree import tree_map

from appliance.cli.main import main
from appliance.tensors import seeding
from appliance.trainer import trainer

aten = torch.ops.aten
_ASSERTING = {"embedding", "nll_loss_forward", "nll_loss2d_forward", "index", "index_select", "gather", "scatter_"}
_NOT_MODELLED = ("autocast", "[sparse buffer]", "[sparse adam]", "[lazy]")
_ASSERT_MESSAGE = "CUDA error: device-side assert triggered (simulated)"


class State:
    generator = torch.Generator()
    owner = 0
    has_asserted = False
    peak_bytes = 0
    """The size of the largest tensor so far, which stands for the peak memory."""
    reads = 0
    """The number of values and tensors read back. On a GPU, each waits for all queued kernels."""


class _Module(backend_registration._DummyBackendModule):
    def is_available(self):
        return False  # so that libraries don't select it themselves

    def max_memory_allocated(self, device=None):
        return State.peak_bytes

    def get_device_name(self, device=None):
        return "simulated"

    def manual_seed_all(self, seed):
        State.generator.manual_seed(seed)

    def get_rng_state(self, device=None):
        return State.generator.get_state()

    def set_rng_state(self, state, device=None):
        State.generator.set_state(state)

    def get_amp_supported_dtype(self):
        return [torch.float16, torch.bfloat16]


backend_registration._setup_privateuseone_for_python_backend("gpu", _Module())
DEVICE, CPU = torch.device("gpu", 0), torch.device("cpu")


class GpuTensor(Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, host):
        layout = {"strides": host.stride(), "storage_offset": host.storage_offset(), "dtype": host.dtype}
        tensor = Tensor._make_wrapper_subclass(cls, host.shape, device=DEVICE, **layout)
        tensor.host = host
        State.peak_bytes = max(State.peak_bytes, host.numel() * host.element_size())
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        return _run(operator, *args, **(kwargs or {}))

    # With these two, Module.to keeps tied parameters tied.
    def __tensor_flatten__(self):
        return ["host"], None

    @staticmethod
    def __tensor_unflatten__(tensors, *_):
        return GpuTensor(tensors["host"])

    def numpy(self, *, force=False):
        if not force:
            raise TypeError("can't convert gpu:0 device type tensor to numpy. Use Tensor.cpu() first")
        return self.detach().cpu().numpy()

    def tolist(self):
        return self.cpu().tolist()

    def __repr__(self):
        return f"gpu:{self.host!r}"


def _run(operator, *args, **kwargs):
    State.owner = State.owner or os.getpid()
    if State.owner != os.getpid():
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess (simulated)")
    if State.has_asserted and not operator.is_view:
        raise RuntimeError(_ASSERT_MESSAGE)
    name, given = operator.overloadpacket.__name__, {}
    is_indexing = name in ("index", "index_put", "index_put_", "_index_put_impl_")
    exempt = {id(each) for each in (args if name == "copy_" else args[1] if is_indexing else ())}

    def unwrap(value):
        if isinstance(value, GpuTensor):
            given[id(value.host)] = value
            return value.host
        if isinstance(value, Tensor):
            given[id(value)] = value
            if id(value) not in exempt and (value.ndim or (name.endswith("_") and value is args[0])):
                raise RuntimeError(f"Expected all tensors to be on the same device, but found gpu:0 and cpu ({name})")
        return CPU if isinstance(value, torch.device) else value

    host_args, host_kwargs = tree_map(unwrap, (args, kwargs))
    leaves = kwargs.get("device") == CPU
    State.reads += leaves or name == "_local_scalar_dense"
    cpu_state = torch.get_rng_state() if torch.Tag.nondeterministic_seeded in operator.tags else None
    try:
        if cpu_state is not None:
            torch.set_rng_state(State.generator.get_state())
        result = operator(*host_args, **host_kwargs)
    except (IndexError, RuntimeError) as error:
        if name in _ASSERTING and "out of" in str(error):
            State.has_asserted = True
            raise RuntimeError(_ASSERT_MESSAGE) from None
        raise
    finally:
        if cpu_state is not None:
            State.generator.set_state(torch.get_rng_state())
            torch.set_rng_state(cpu_state)

    def wrap(value):
        if not isinstance(value, Tensor) or leaves:
            return value
        if id(value) not in given or not operator._schema.is_mutable:
            return GpuTensor(value)
        tensor = given[id(value)]
        if (tensor.shape, tensor.stride()) != (value.shape, value.stride()):  # such as squeeze_
            tensor.data = GpuTensor(value)
        return tensor

    return tree_map(wrap, result)


def _on_cpu(operator):
    """PyTorch would call fused CUDA kernels for recurrent layers."""

    def move(value, device):
        return tree_map(lambda each: each.to(device) if isinstance(each, Tensor) else each, value)

    return lambda *args: move(operator(*move(args, CPU)), DEVICE)


_library = torch.library.Library("aten", "IMPL")
for _each in (
    aten.empty.memory_format,
    aten.empty_strided.default,
    aten.arange.start_step,
    aten.arange.start,
    aten.arange.default,
    aten.eye.default,
    aten.randperm.default,
):
    _library.impl(_each, lambda *args, _each=_each, **kwargs: _run(_each, *args, **kwargs), "PrivateUse1")
_library.impl("_copy_from", lambda source, target, _=False: _run(aten.copy_.default, target, source), "PrivateUse1")
for _each in (aten.lstm.input, aten.lstm.data, aten.gru.input, aten.gru.data):
    _library.impl(_each, _on_cpu(_each), "AutogradPrivateUse1")


def install():
    """Replace the two places in which the trainer names CUDA."""
    select_device, seed_torch = trainer.select_device, seeding._seed_torch

    def seed_both(seed, device):
        seed_torch(seed, device)
        if device.type == DEVICE.type:
            State.generator.manual_seed(seed)

    trainer.select_device = lambda settings: DEVICE if settings.device == "auto" else select_device(settings)
    seeding._seed_torch = seed_both


def pytest_configure():
    install()


def pytest_runtest_setup(item):
    if any(part in item.name for part in _NOT_MODELLED):
        item.add_marker(pytest.mark.may_skip)
        pytest.skip("the simulated GPU has no autocast, sparse tensors or lazy buffers")
    State.has_asserted = False


if __name__ == "__main__":
    importlib.import_module("torch._dynamo")  # the device needs it: once, instead of in each task process
    install()
    main()
