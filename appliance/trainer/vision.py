"""Makes torchvision importable for plug-ins. Transformers and peft import it, too."""

import contextlib
import importlib.util
from pathlib import Path

import torch

_OPERATORS = {
    "nms": "nms(Tensor dets, Tensor scores, float iou_threshold) -> Tensor",
    "qnms": "qnms(Tensor dets, Tensor scores, float iou_threshold) -> Tensor",
}
_declared: list[torch.library.Library] = []
"""Kept alive for the life of the process, because operators are unregistered when their library object is freed."""


def declare_operators() -> None:
    """Prepare PyTorch so that torchvision can be imported. It is not imported here.

    The PyPI wheel is built for CUDA, so its C++ extension does not load with a CPU-only torch. The import then fails
    on two missing operators that few programs call, and declaring them beforehand is enough. If the extension does
    load, it must be the one to declare them.
    """
    spec = importlib.util.find_spec("torchvision")
    if spec is not None and spec.origin is not None:
        with contextlib.suppress(OSError):
            # Untyped in PyTorch.
            torch.ops.load_library(Path(spec.origin).with_name("_C.so"))  # type: ignore[no-untyped-call]
    for name, schema in _OPERATORS.items():
        if not hasattr(torch.ops.torchvision, name):
            # Untyped in PyTorch.
            library = torch.library.Library("torchvision", "FRAGMENT")  # type: ignore[no-untyped-call]
            library.define(schema)  # type: ignore[no-untyped-call]  # untyped in PyTorch
            _declared.append(library)
