"""The list of aggregation strategies, with the facts that a study's validation needs. Never rename a strategy."""

from dataclasses import dataclass


@dataclass(frozen=True)
class StrategySpec:
    """An aggregation strategy.

    Attributes:
        implementation: its module and class in ``appliance.aggregation.strategies``; see ``create_strategy``.
        is_robust: whether it compares single updates to tolerate attackers, which rules out secure aggregation.
        extra_updates: with f attackers, a round needs 2f updates plus this many.
        needs_base: whether a robust strategy needs the round's base model.
        moments: the number of model-sized arrays that a server optimizer stores in each global model.
        optimizer_keys: the server optimizer's keys of ``[aggregation]`` that the strategy uses.
        server_learning_rate: the default of ``aggregation.server_learning_rate``.
    """

    implementation: str
    is_robust: bool = False
    extra_updates: int = 1
    needs_base: bool = False
    moments: int = 0
    optimizer_keys: tuple[str, ...] = ()
    server_learning_rate: float = 0.01


OPTIMIZER_KEYS = ("server_learning_rate", "momentum", "second_momentum", "tau")

STRATEGIES = {
    "mean": StrategySpec(implementation="fedavg.FedAvg"),
    "median": StrategySpec(implementation="trimmed_mean.Median", is_robust=True),
    "trimmed-mean": StrategySpec(implementation="trimmed_mean.TrimmedMean", is_robust=True),
    "krum": StrategySpec(implementation="krum.Krum", is_robust=True, extra_updates=3),  # Blanchard et al. 2017
    "norm-clipping": StrategySpec(implementation="norm_clipping.NormClipping", is_robust=True, needs_base=True),
    "fedavgm": StrategySpec(
        implementation="fedopt.FedAvgM",
        moments=1,
        optimizer_keys=("server_learning_rate", "momentum"),
        server_learning_rate=1.0,
    ),
    "fedadam": StrategySpec(implementation="fedopt.FedAdam", moments=2, optimizer_keys=OPTIMIZER_KEYS),
    "fedyogi": StrategySpec(implementation="fedopt.FedYogi", moments=2, optimizer_keys=OPTIMIZER_KEYS),
}
SERVER_OPTIMIZERS = tuple(name for name, spec in STRATEGIES.items() if spec.moments)
