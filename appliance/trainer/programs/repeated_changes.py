"""Keeps a script from being restarted in every round for output that it writes without a trace in the write log."""

from collections import Counter

MAX_RESTARTS = 2


class RepeatedChanges:
    """What a study's runs have shown about locations: a file that changes, or a directory to which files are added.

    A location that has caused ``MAX_RESTARTS`` restarts in consecutive rounds is *tolerated*: it counts as the script's
    output. If a round passes without a change there, the script did not write it, and the tolerance ends.

    Attributes:
        tolerated: the locations whose changes have been tolerated in this run, after its start-up.
    """

    def __init__(self) -> None:
        self.tolerated: set[str] = set()
        self._restarts = Counter[str]()
        self._changed: set[str] = set()
        self._tolerated_in_round: set[str] = set()

    def begin_run(self) -> None:
        self._restarts.update(self._changed)
        self._changed = set()
        self._tolerated_in_round = set()
        self.tolerated = set()

    def add(self, location: str) -> None:
        """Note a change that causes a restart."""
        self._changed.add(location)

    def is_repeated(self, location: str) -> bool:
        return self._restarts[location] >= MAX_RESTARTS

    def tolerate(self, location: str) -> None:
        self.tolerated.add(location)
        self._tolerated_in_round.add(location)

    def end_round(self) -> set[str]:
        """Forget the locations that the round has not changed. Return those among them that were tolerated."""
        for location in self._restarts.keys() - self._changed - self._tolerated_in_round:
            del self._restarts[location]

        ended = self.tolerated - self._tolerated_in_round
        self.tolerated -= ended
        self._tolerated_in_round = set()
        return ended
