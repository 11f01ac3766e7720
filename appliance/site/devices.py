"""The device on which a script trains: its name and peak memory for the status, and the check of ``trainer.device``.

A script may do without PyTorch, so this module uses it only if the script has imported it.
"""

import contextlib
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from appliance.common.errors import ENVIRONMENT_FAILED, OperatorError
from appliance.common.sizes import format_size

DEVICE_VARIABLE = "P2PFL_TRAINER_DEVICE"
"""The site's ``trainer.device``. A script that the operator starts has none."""
_MAX_TEXT_LENGTH = 250
_AUTO_REMEDY = 'To allow the CPU, set trainer.device = "auto"'


class DeviceWatch:
    """The devices of one work.

    It has used a GPU if a parameter was there at a step or at its end, or if PyTorch has allocated memory there, as for
    a model that is offloaded to the CPU.
    """

    def __init__(self) -> None:
        self._model: Any = None
        self._gpus: set[Any] = set()
        self._has_stepped = False
        self._optimizers: WeakValueDictionary[int, Any] = WeakValueDictionary()
        """The optimizers that have stepped, by ID. A new one may get the ID of one that was freed."""
        self._requires_gpu = os.environ.get(DEVICE_VARIABLE) == "cuda"

    def follow(self, model: Any) -> None:
        """Declare the PyTorch module that the work trains. Raises OperatorError if a required GPU does not exist."""
        self._model = model
        if self._requires_gpu and not _count_gpus():
            raise _cpu_error()

    def on_step(self, optimizer: Any) -> bool:
        """Look at an optimizer's first step, and return whether that has told the device. Raises OperatorError.

        Failing here spares the round, which may take hours on a CPU.
        """
        if id(optimizer) in self._optimizers:
            return False
        is_first = not self._has_stepped
        known_gpus = len(self._gpus)
        self._has_stepped = True
        self._optimizers[id(optimizer)] = optimizer

        groups = getattr(optimizer, "param_groups", ())
        stepped = [parameter for group in groups for parameter in group["params"]]
        self._look(stepped)

        # Another optimizer may fit something small on the CPU before the model moves.
        trains_model = not set(map(id, stepped)).isdisjoint(map(id, self._parameters()))
        if self._requires_gpu and (trains_model or not _count_gpus()):
            self.require_gpu()
        return is_first or len(self._gpus) > known_gpus

    def require_gpu(self) -> None:
        """Raise OperatorError if the site requires a GPU, and PyTorch has trained without one."""
        self._look()
        if self._requires_gpu and self._uses_pytorch and not self._gpus:
            raise _cpu_error()

    def describe(self) -> str:
        """Return a text such as "cuda:0 (NVIDIA L4), peak memory 3.2 GB"."""
        self._look()
        if self._gpus:
            gpus = sorted(self._gpus, key=str)
            name = _name_gpus(gpus)
            peak_bytes = sum(map(_peak_gpu_bytes, gpus))
        else:
            name = self._name_without_gpu()
            peak_bytes = _peak_process_bytes()

        name = name[:_MAX_TEXT_LENGTH]
        return f"{name}, peak memory {format_size(peak_bytes)}" if peak_bytes else name

    @property
    def _uses_pytorch(self) -> bool:
        return self._model is not None or self._has_stepped

    def _name_without_gpu(self) -> str:
        if not self._uses_pytorch:
            return "no GPU through PyTorch"
        if os.environ.get(DEVICE_VARIABLE) == "cpu":
            return "cpu"
        return "cpu (the script does not use the GPU)" if _count_gpus() else f"cpu ({explain_missing_cuda()})"

    def _parameters(self) -> Iterable[Any]:
        return () if self._model is None else self._model.parameters()

    def _look(self, stepped: Iterable[Any] = ()) -> None:
        for parameter in (*stepped, *self._parameters()):
            if parameter.device.type not in ("cpu", "meta"):
                self._gpus.add(parameter.device)
        self._gpus.update(_find_gpus_with_memory())


def explain_missing_cuda() -> str:
    """Return why PyTorch, which must be imported, has no GPU."""
    if sys.modules["torch"].version.cuda:
        return "PyTorch finds no CUDA device"
    return "this PyTorch is built without CUDA"


def _cpu_error() -> OperatorError:
    cause = "trainer.device is cuda, but the script trains on the CPU"
    if _count_gpus():
        remedy = 'the script must move its model and its batches to the GPU, as with model.to("cuda")'
    else:
        cause += f": {explain_missing_cuda()}"
        remedy = (
            "give the trainer a PyTorch with CUDA and access to the driver "
            "(docs/reference/deployment.md#use-a-gpu-or-additional-python-packages)"
        )
    return OperatorError(cause, kind=ENVIRONMENT_FAILED, remedy=f"{remedy}. {_AUTO_REMEDY}")


def _gpu_type() -> str:
    """Return the device type of PyTorch's accelerator. ``torch.accelerator`` exists since PyTorch 2.6."""
    accelerator = None
    with contextlib.suppress(AttributeError, RuntimeError):
        accelerator = sys.modules["torch"].accelerator.current_accelerator()
    return "cuda" if accelerator is None else str(accelerator.type)


def _backend(device_type: str) -> Any:
    """Return a module such as ``torch.cuda``; None if there is none."""
    return getattr(sys.modules["torch"], device_type, None)


def _count_gpus() -> int:
    """Count without initializing the driver, after which a forked process could not use it."""
    return int(_backend(_gpu_type()).device_count())


def _find_gpus_with_memory() -> list[Any]:
    torch = sys.modules.get("torch")
    if torch is None:
        return []

    device_type = _gpu_type()
    is_initialized = getattr(_backend(device_type), "is_initialized", None)
    if is_initialized is None or not is_initialized():
        return []
    devices = [torch.device(device_type, index) for index in range(_count_gpus())]
    return [device for device in devices if _peak_gpu_bytes(device)]


def _name_gpus(devices: list[Any]) -> str:
    names = ", ".join(map(str, devices))
    models = set()
    for device in devices:
        if get_name := getattr(_backend(device.type), "get_device_name", None):
            models.add(get_name(device))
    return f"{names} ({', '.join(sorted(models))})" if models else names


def _peak_gpu_bytes(device: Any) -> int:
    """Return 0 if the backend does not count."""
    measure = getattr(_backend(device.type), "max_memory_allocated", None)
    return 0 if measure is None else int(measure(device))


def _peak_process_bytes() -> int:
    """Return 0 without /proc. ``getrusage`` would include the peak of the process that has started this one."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/status").read_bytes().splitlines():
            if line.startswith(b"VmHWM:"):
                return int(line.split()[1]) * 1024
    return 0
