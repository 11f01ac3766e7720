"""TorchScript's compiler. Sites still use it with earlier releases of PyTorch, but 2.16 has no public name for it."""

from torch.jit._script import script

__all__ = ["script"]
