"""The workloads, and the runs of each."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from bench.scripts import datasets


@dataclass(frozen=True, kw_only=True)
class Variant:
    """One simulation of a workload.

    Attributes:
        factor: multiplies the workload's epochs.
        is_personal: whether the last fifth of the epochs is personal.
        trains_alone: whether the script also trains at each site alone.
        options, arguments: further words for ``simulate``, and for the script.
    """

    factor: int = 1
    is_personal: bool = False
    trains_alone: bool = False
    options: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Workload:
    script: str
    epochs: int
    divide: Callable[[Path], list[datasets.Samples]]
    variants: Mapping[str, Variant]


SHORT = Variant(is_personal=True, trains_alone=True)
WORKLOADS = {
    "labels": Workload(script="cnn.py", epochs=10, divide=datasets.label_skew, variants={"short": SHORT}),
    "features": Workload(
        script="cnn.py",
        epochs=10,
        divide=datasets.feature_shift,
        variants={
            "short": SHORT,
            "group-norm": Variant(arguments=("--norm=group",)),
            "local-norm": Variant(arguments=("--norm=local",)),
        },
    ),
    "text": Workload(
        script="language_model.py",
        epochs=5,
        divide=datasets.kinds_of_text,
        variants={
            "short": SHORT,
            "long": Variant(factor=3, is_personal=True),
            "long-global": Variant(factor=3),
            "fedavgm": Variant(options=("--strategy=fedavgm",)),
        },
    ),
}
