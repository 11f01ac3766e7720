"""What ``test_strategies.py`` shares with other tests."""

from typing import get_args

from hypothesis import strategies as st

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategies.factory import create_strategy
from appliance.aggregation.strategies.strategy import Strategy
from appliance.protocol.settings import Aggregation
from tests.unit.aggregation.layouts import SMALL, random_model

NAMES = get_args(next(iter(Aggregation.__annotations__.values())))
ROBUST = [name for name in NAMES if Aggregation(name).tolerated_attackers]
FINITE = st.floats(width=32, allow_nan=False, allow_infinity=False)

Updates = list[tuple[Arrays, int]]


def make_strategy(name: str, attackers: int = 1, base: Arrays | None = None) -> Strategy:
    settings = Aggregation(name, attackers)  # type: ignore[arg-type]
    return create_strategy(settings, SMALL, lambda: random_model(0) if base is None else base)


def aggregate(name: str, updates: Updates, attackers: int = 1, base: Arrays | None = None) -> Arrays:
    instance = make_strategy(name, attackers, base)
    for arrays, samples in updates:
        instance.add(flatten_arrays(arrays), samples)
    return instance.result()
