"""The names under which people see a study's rounds. The protocol's round numbers count across all studies."""

from appliance.protocol.model_metadata import RoundKind


def format_round(kind: RoundKind, trained_rounds: int) -> str:
    """Name the round that follows ``trained_rounds`` training rounds, such as "round 3" or "the statistics round"."""
    if kind == "train":
        return f"round {trained_rounds + 1}"
    if kind == "analyze":
        return f"sum {trained_rounds + 1}"
    return "the statistics round" if kind == "describe" else "the final evaluation"
