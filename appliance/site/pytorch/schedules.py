"""How a study's rounds divide a script's epochs or steps.

A script that resumes from its own checkpoint passes a later range after a restart. Neither schedule follows that range.
"""

from itertools import pairwise

from appliance.aggregation.script_metadata import DEFAULT_STEP_ROUNDS, ScriptMetadata
from appliance.common.errors import OperatorError
from appliance.site.pytorch.membership import Round
from appliance.site.pytorch.notices import Notices


class EpochSchedule:
    """The study sets the number of epochs, and its starting site the number of the first one."""

    noun = "epoch"

    def __init__(self, epochs: range | None, personal_epochs: int = 0) -> None:
        """None stands for a script that has no number of epochs."""
        self._personal_epochs = personal_epochs
        self._own = range(0) if epochs is None else epochs
        self._has_count = epochs is not None
        self.kept: dict[str, int] = {}

    def describe(self) -> ScriptMetadata:
        return ScriptMetadata(epochs=len(self._own), first_epoch=self._own.start, personal_epochs=self._personal_epochs)

    def divide_alone(self) -> list[range]:
        """Return the parts of a run outside a study. An evaluation follows each."""
        epochs = self._own if self._has_count else range(1)
        return [range(epoch, epoch + 1) for epoch in epochs]

    def of_study(self, round_: Round) -> range:
        """Return the epochs of all rounds. Without ``rounds.last``, or with 0, they are the starting site's own."""
        if round_.last:
            return self._number(round_, range(round_.last * round_.epochs))
        if round_.revision.key:
            return self._number(round_, range(self._count_all_epochs(round_)))
        return self._number(round_, range((round_.script or self.describe()).epochs))

    def of_round(self, round_: Round) -> range:
        done = (round_.number - 1) * round_.epochs
        return self._number(round_, range(done, done + round_.epochs))

    def count_until(self, round_: Round, trained_rounds: int) -> int:
        """Return the number of epochs in the study's first ``trained_rounds`` rounds."""
        return trained_rounds * round_.epochs

    def continue_after(self, round_: Round, trained_rounds: int, *, is_amended: bool) -> None:
        """Do nothing: a round's epochs follow from its number."""

    def personal(self, round_: Round, trained_rounds: int) -> tuple[range, str]:
        """Return the personal epochs, and a note if they differ from the plan.

        They never exceed the script's schedule, at whose end a scheduler may fail, or have a learning rate of 0.
        """
        total = self._count_all_epochs(round_)
        planned = max(0, total - self._personal_epochs)
        trained = trained_rounds * round_.epochs
        epochs = self._number(round_, range(max(planned, trained), total))

        note = ""
        if trained < planned:
            note = f"the study ended after {trained} of the {planned} shared epochs, so the schedule skipped the others"
        elif trained > planned:
            note = f"the study trained {trained} of the {total} epochs, which left {len(epochs)} for this site"
        return epochs, note

    def check(self, round_: Round, notices: Notices) -> None:
        """Compare the script with the study, before the script has trained in it. Raises OperatorError."""
        if round_.last == 0:  # the study only evaluates
            return

        epochs = self.of_study(round_)
        own = self._own
        if self._personal_epochs:
            self._check_personal_epochs(round_, notices)

        if own.start != epochs.start:
            notices.add(
                "first-epoch",
                f"the study begins with epoch {epochs.start}, and this site's script with epoch {own.start}, so its "
                "schedule differs from the starting site's. Start all sites from the same checkpoint, or from none",
            )
        elif self._has_count and round_.last is not None and len(epochs) != len(own) and not self._personal_epochs:
            text = (
                f"the study trains {len(epochs)} epochs (rounds.last times training.epochs), and the script asks for "
                f"{len(own)}. The study decides; if the script's schedule depends on its number, make the two equal"
            )
            if own.start > 1:
                text += (
                    f". It begins with epoch {own.start}; if an old checkpoint causes that, remove it, and start again"
                )
            notices.add("epochs", text)

    def summarize(self, _: Round) -> str:
        return ""

    def _count_all_epochs(self, round_: Round) -> int:
        starting = round_.script or self.describe()
        if round_.revision.key and self._has_count:  # the model describes the first revision's script
            return len(range(self._first_epoch(starting), self._own.stop, self._own.step))
        return starting.epochs or len(self._own)

    def _check_personal_epochs(self, round_: Round, notices: Notices) -> None:
        total = self._count_all_epochs(round_)
        shared = total - self._personal_epochs
        if shared < 1:
            raise OperatorError(
                f"personal_epochs is {self._personal_epochs}, which leaves none of the script's {total} epochs for the "
                "study; it counts the last of those epochs, so lower it or raise epochs"
            )

        if round_.last is not None and round_.last * round_.epochs != shared:
            left, _ = self.personal(round_, round_.last)
            following = "1 personal epoch follows" if len(left) == 1 else f"{len(left)} personal epochs follow"
            notices.add(
                "epochs",
                f"the study trains {round_.last * round_.epochs} epochs (rounds.last times training.epochs), and the "
                f"script shares {shared} of its {total}. The study decides, and {following} it; "
                f"to keep the script's schedule, let the study train {shared}",
            )

    def _number(self, round_: Round, positions: range) -> range:
        first = self._first_epoch(round_.script or self.describe())
        step = self._own.step
        return range(first + positions.start * step, first + positions.stop * step, step)

    def _first_epoch(self, script: ScriptMetadata) -> int:
        if script.first_epoch is not None:
            return script.first_epoch

        # Release 0.7 records only the number of epochs. A resumed range is shorter, and has the same end.
        resumed_epochs = max(0, script.epochs - len(self._own))
        has_resumed = self._own.start >= resumed_epochs * self._own.step
        return self._own.start - resumed_epochs * self._own.step if has_resumed else self._own.start


class StepSchedule:
    """Each site divides its own steps by the study's rounds.

    Attributes:
        kept: the range of the script's first start, and the number of ``rounds`` that divide it. After a change of
            either, ``done_rounds`` and ``done_steps`` count what came before, and only the rest is divided.
    """

    noun = "step"

    def __init__(self, steps: range) -> None:
        self._own = steps
        self.kept = {"start": steps.start, "stop": steps.stop, "step": steps.step}

    @property
    def steps(self) -> range:
        return range(self.kept["start"], self.kept["stop"], self.kept["step"])

    def describe(self) -> ScriptMetadata:
        return ScriptMetadata(counts_steps=True)

    def divide_alone(self) -> list[range]:
        return [part for part in self._divide(DEFAULT_STEP_ROUNDS) if part]

    def of_round(self, round_: Round) -> range:
        return self.steps[self.count_until(round_, round_.number - 1) : self.count_until(round_, round_.number)]

    def count_until(self, round_: Round, trained_rounds: int) -> int:
        """Return the number of steps in the study's first ``trained_rounds`` rounds."""
        return self._find_edge(trained_rounds, self._count_rounds(round_))

    def continue_after(self, round_: Round, trained_rounds: int, *, is_amended: bool) -> None:
        """Divide the remaining steps again if an amendment has changed the rounds, or this script's steps."""
        if round_.last is None:
            return

        steps = self.steps
        if is_amended:
            steps = range(steps.start, self._own.stop, self._own.step)
        rounds = self.kept.get("rounds", round_.last)
        if steps != self.steps or rounds != round_.last:
            done_steps = self._find_edge(min(trained_rounds, rounds), rounds)
            self.kept.update(stop=steps.stop, step=steps.step, done_rounds=trained_rounds, done_steps=done_steps)
        self.kept["rounds"] = round_.last

    def check(self, round_: Round, notices: Notices) -> None:
        """Raises OperatorError."""
        if round_.last is not None:  # ``simulate`` asks for the initial model before it chooses the rounds
            self._count_rounds(round_)
        if round_.epochs != 1:
            notices.add("epochs", "training.epochs has no effect on a script that counts steps; remove it")

    def summarize(self, round_: Round) -> str:
        steps, rounds = self._count_remaining(self._count_rounds(round_))
        fewest, remainder = divmod(steps, rounds)
        each = f"{fewest} or {fewest + 1}" if remainder else f"{fewest}"
        return f"This site trains {steps} steps in {rounds} rounds: {each} in each round."

    def _count_rounds(self, round_: Round) -> int:
        if round_.last is None:
            raise OperatorError("the script counts steps, so its study needs a number of rounds: set rounds.last")
        steps, rounds = self._count_remaining(round_.last)
        if steps < rounds:
            raise OperatorError(
                f"the script has {steps} steps to train, too few for {rounds} rounds; train more steps, or choose "
                "fewer rounds with --rounds or rounds.last"
            )
        return round_.last

    def _count_remaining(self, all_rounds: int) -> tuple[int, int]:
        """Return the steps and the rounds since their latest change."""
        steps = len(self.steps) - self.kept.get("done_steps", 0)
        return max(steps, 0), all_rounds - self.kept.get("done_rounds", 0)

    def _find_edge(self, trained_rounds: int, all_rounds: int) -> int:
        steps, rounds = self._count_remaining(all_rounds)
        further_rounds = trained_rounds - self.kept.get("done_rounds", 0)
        return self.kept.get("done_steps", 0) + further_rounds * steps // max(rounds, 1)

    def _divide(self, parts: int) -> list[range]:
        steps = self.steps
        edges = [part * len(steps) // parts for part in range(parts + 1)]
        return [steps[start:stop] for start, stop in pairwise(edges)]


Schedule = EpochSchedule | StepSchedule
