"""How long a model may be on its way: known once the length of the models is known."""

_BYTES_PER_S = 8 * 1024 * 1024
"""The assumed speed of a model, including sealing and the stem of peers."""


class TransferTimeEstimate:
    """One for all sides of a node. All that wait for a model add ``seconds`` to their timeouts."""

    def __init__(self, model_bytes: int = 0) -> None:
        self._bytes = model_bytes

    @property
    def seconds(self) -> float:
        """Return the time that one model takes."""
        return self._bytes / _BYTES_PER_S

    def learn(self, model_bytes: int) -> None:
        """A model has this length."""
        self._bytes = max(self._bytes, model_bytes)
