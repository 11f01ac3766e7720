"""The warnings that follow from a site's results, which ``check`` and ``simulate`` both print."""

from appliance.protocol.settings import Rounds

OVERLAP_WARNING = (
    "initial: validation samples may have trained this model, so the metrics may be too good. A site can leave them "
    "out only if its built-in trainer has a record of the study that made the model."
)
_WITHHELD = "A site whose dataset has a privacy budget does not send such an update."


def unaccounted_warning(reported: float, budget: float) -> str:
    """Return the warning for a program whose update has no known privacy guarantee.

    ``reported`` is the epsilon that the program has submitted with its update; 0 if it has submitted no epsilon.
    """
    if reported:
        return (
            f"privacy.epsilon: the program reports epsilon {reported:g}, which exceeds the budget of {budget:g}, so "
            f"the models have no known guarantee. {_WITHHELD} Add more noise, or raise the budget."
        )
    return (
        "privacy.epsilon: the program reports no epsilon, so the models have no known guarantee. It must train with "
        "differential privacy itself, and pass epsilon= to work.submit; otherwise remove this key. "
        f"{_WITHHELD}"
    )


def slow_round_warning(rounds: Rounds, round_s: float, without_advance_s: float) -> str:
    """Return a warning if a site's round takes longer than the study waits; otherwise an empty string.

    ``without_advance_s`` is the longest time in the round for which the work did not advance.
    """
    if without_advance_s > rounds.deadline_s:
        remedy = "report progress with work.progress"
        if round_s > rounds.longest_wait_s:
            remedy += " and set a higher rounds.max_training_s"
        return (
            f"the program ran for {without_advance_s:.0f} s without an optimizer step or a progress report, but the "
            f"deadline is {rounds.deadline_s:g} s, so this site may be left out. Raise rounds.deadline_s, or {remedy}."
        )
    if round_s <= rounds.longest_wait_s:
        return ""
    return (
        f"the round took {round_s:.0f} s here, but the study waits at most {rounds.longest_wait_s:g} s, so this site "
        "would be left out. Set a higher rounds.max_training_s or rounds.deadline_s."
    )


def describe_removed(samples: int) -> str:
    return f"{samples} validation samples may have trained the initial model, and are left out"
