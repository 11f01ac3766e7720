"""Faster imports of large modules."""

import gc
import importlib
import sys
from types import ModuleType


def import_and_freeze(name: str) -> ModuleType:
    """Import a module, and exclude all existing objects from garbage collection.

    Modules live as long as the process, but the collector would traverse them repeatedly, and again at exit.
    Call this before loading data or a user's code, because frozen reference cycles are never finalized.
    """
    if name in sys.modules or not gc.isenabled():
        return importlib.import_module(name)

    gc.disable()
    try:
        return importlib.import_module(name)
    finally:
        gc.freeze()
        gc.enable()
