"""The public Python API for scripts and custom tasks. It is stable across releases (docs/reference/python-api.md).

Names are imported lazily, so a program that only talks to its node never imports PyTorch.
"""

from typing import TYPE_CHECKING

from appliance import __version__

__all__ = [
    "AnalysisError",
    "Counts",
    "File",
    "Node",
    "NodeGoneError",
    "OperatorError",
    "Records",
    "ResultTable",
    "RoundOverError",
    "Rows",
    "Samples",
    "Site",
    "Stored",
    "Task",
    "Work",
    "WorkHeldError",
    "__version__",
    "declare_operators",
    "federate",
    "federate_trainer",
    "federated_sum",
    "load",
    "read_features",
    "read_images",
    "steps_per_epoch",
    "together",
    "train_private",
]

if TYPE_CHECKING:
    from appliance.aggregation.counts import Counts
    from appliance.analysis.interface import AnalysisError, Rows, together
    from appliance.analysis.result import ResultTable
    from appliance.common.errors import NodeGoneError, OperatorError
    from appliance.sdk.node import Node
    from appliance.site.client import RoundOverError, Site, Work, WorkHeldError
    from appliance.site.federated_sum import federated_sum
    from appliance.site.pytorch.federated_range import federate
    from appliance.site.pytorch.federated_trainer import federate_trainer
    from appliance.site.pytorch.private_call import train_private
    from appliance.site.records import File, Records
    from appliance.site.units import steps_per_epoch
    from appliance.trainer.datasets import load
    from appliance.trainer.images.dataset import read_images
    from appliance.trainer.tabular.exported_features import read_features
    from appliance.trainer.task import Samples, Stored, Task
    from appliance.trainer.vision import declare_operators
else:
    # Hidden from type checkers: with a module-level ``__getattr__`` they would accept any attribute name.
    from importlib import import_module

    _MODULES = {
        "AnalysisError": "appliance.analysis.interface",
        "Counts": "appliance.aggregation.counts",
        "File": "appliance.site.records",
        "Node": "appliance.sdk.node",
        "NodeGoneError": "appliance.common.errors",
        "OperatorError": "appliance.common.errors",
        "Records": "appliance.site.records",
        "ResultTable": "appliance.analysis.result",
        "RoundOverError": "appliance.site.client",
        "Rows": "appliance.analysis.interface",
        "Samples": "appliance.trainer.task",
        "Site": "appliance.site.client",
        "Stored": "appliance.trainer.task",
        "Task": "appliance.trainer.task",
        "Work": "appliance.site.client",
        "WorkHeldError": "appliance.site.client",
        "declare_operators": "appliance.trainer.vision",
        "federate": "appliance.site.pytorch.federated_range",
        "federate_trainer": "appliance.site.pytorch.federated_trainer",
        "federated_sum": "appliance.site.federated_sum",
        "load": "appliance.trainer.datasets",
        "read_features": "appliance.trainer.tabular.exported_features",
        "read_images": "appliance.trainer.images.dataset",
        "steps_per_epoch": "appliance.site.units",
        "together": "appliance.analysis.interface",
        "train_private": "appliance.site.pytorch.private_call",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, getattr(import_module(_MODULES[name]), name))

    def __dir__():
        return sorted({*globals(), *__all__})
