"""The names under which people see a study's rounds. The protocol's round numbers count across all studies."""

from appliance.protocol.model_metadata import RoundKind


def format_round(kind: RoundKind, trained_rounds: int) -> str:
    """Name the round that follows ``trained_rounds`` training rounds, such as "round 3" or "the statistics round"."""
    number = trained_rounds + 1
    if kind == "train":
        return f"round {number}"
    if kind == "analyze":
        return f"sum {number}"
    if kind == "describe":
        return "the statistics round"
    return "the final evaluation"
