"""The two ways in which a validation rule can fail: the entry is invalid, or can't be verified yet."""


class InvalidEntryError(Exception):
    """The entry is invalid: no correct leader would propose it."""


class UnverifiedEntryError(Exception):
    """The entry may be valid, but this node lacks what it needs to verify that."""


def require(condition: object, reason: str) -> None:
    """Reject the entry unless the condition holds."""
    if not condition:
        raise InvalidEntryError(reason)


def wait_for(condition: object, reason: str) -> None:
    """Raise UnverifiedEntryError unless the condition holds. This node then withholds its signature for now."""
    if not condition:
        raise UnverifiedEntryError(reason)
