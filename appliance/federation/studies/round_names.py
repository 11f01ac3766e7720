"""The names under which people see a study's rounds. The protocol's round numbers count across all studies."""

from appliance.protocol.model_metadata import ANALYSIS_ROUND, STATISTICS_ROUND, TRAINING_ROUND, RoundKind


def format_round(kind: RoundKind, trained_rounds: int) -> str:
    """Name the round that follows ``trained_rounds`` training rounds, such as "round 3" or "the statistics round"."""
    number = trained_rounds + 1
    if kind == TRAINING_ROUND:
        return f"round {number}"
    if kind == ANALYSIS_ROUND:
        return f"sum {number}"
    if kind == STATISTICS_ROUND:
        return "the statistics round"
    return "the final evaluation"
