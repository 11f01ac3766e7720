"""Makes a torchvision for CUDA importable with a CPU-only PyTorch. Transformers, peft and Lightning import it, too.

Every process of a program imports this module first, so it imports as little as it can. ``vision_hook`` copies it into
environments, so it must not import ``appliance``.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

_OPERATORS = ("torchvision::nms", "torchvision::qnms")
_SCHEMA = "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"


def declare_operators() -> None:
    """Make a CUDA build of torchvision importable with a CPU-only PyTorch.

    In a program that you start yourself, call it before anything imports torchvision. Without it, the import fails on
    two missing operators that few programs call.
    """
    # The operators are declared only after the import has failed: an extension that loads aborts the process if they
    # exist. torchvision is not imported here, because that costs seconds and memory, and most tasks don't use it.
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        position = sys.meta_path.index(PathFinder)
        sys.meta_path.insert(position, _Finder())


class _Finder:
    def find_spec(self, fullname: str, *_: object, **__: object) -> ModuleSpec | None:
        if fullname != "torchvision":
            return None

        spec = PathFinder.find_spec(fullname)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _RetryingLoader(fullname, spec.loader.path)
        return spec


class _RetryingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        try:
            super().exec_module(module)
        except RuntimeError as error:
            if "torchvision::nms does not exist" not in str(error):
                raise

            import torch  # noqa: PLC0415 - torchvision has imported it

            for name in _OPERATORS:
                torch.library.define(name, _SCHEMA)
            _replace_assertion("torchvision.extension", "_assert_has_ops")
            super().exec_module(module)
            _replace_assertion("torchvision.io.image", "_assert_has_image_ops")


def _replace_assertion(module_name: str, function_name: str) -> None:
    """Replace a function that torchvision calls before a compiled operator. Its own advice is to build it again."""
    module = sys.modules.get(module_name)
    if hasattr(module, function_name):
        setattr(module, function_name, _raise_missing_operators)


def _raise_missing_operators() -> None:
    # TorchScript compiles this function with its callers, and can't read a global text.
    raise RuntimeError(
        "torchvision's compiled operators are missing, because it was built for another PyTorch than this one. Install "
        "torch and torchvision from the same index, such as PyTorch's own. On an installed node, do so in an "
        "environment of the site: see 'Get the operators of torchvision' in docs/tutorials/installation.md"
    )
