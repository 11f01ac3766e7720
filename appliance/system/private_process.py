"""What a private script's process needs before the script starts. It imports only the standard library."""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

PRIVATE_VARIABLE = "P2PFL_PRIVATE"
CHANNEL_VARIABLE = "P2PFL_CHANNEL"
"""``DESCRIPTOR:INODE`` of the inherited socket. A child process may have another file under that descriptor."""

UPGRADE_STEP = (
    "pass train_private a function that turns one unit's records into samples, and remove train_samples, val_samples "
    "and the code that reads the dataset (docs/reference/private-scripts.md#upgrade-a-script)"
)

stepped_optimizers: set[str] = set()
"""The class names of the optimizers that have stepped since ``record_optimizer_steps``."""


def is_private_process() -> bool:
    """Return whether this process, or an ancestor, was started for a private script."""
    return PRIVATE_VARIABLE in os.environ


def record_optimizer_steps() -> None:
    """Fill ``stepped_optimizers`` once PyTorch is imported, since a warm-up may leave no other trace.

    PyTorch is not imported here, because a script may first set the variables that configure it.
    """
    sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, fullname: str, path: Sequence[str] | None, *_: object, **__: object) -> ModuleSpec | None:
        if fullname != "torch.optim.optimizer":
            return None

        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _HookingLoader(fullname, spec.loader.path)
        return spec


class _HookingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        module.register_optimizer_step_pre_hook(_record_step)


def _record_step(optimizer: object, *_: object) -> None:
    stepped_optimizers.add(type(optimizer).__name__)
