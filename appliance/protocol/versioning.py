"""What each version of the protocol has brought: nodes of neighbouring releases work together in one cluster.

CONTRIBUTING.md says how to add something.
"""

from collections.abc import Iterator, Mapping
from typing import TypeVar

import msgspec
from msgspec import UNSET, Struct

from appliance.common.study import Study
from appliance.protocol.base import wire_tag
from appliance.protocol.requests import Change, Request, StartStudy

PROTOCOL = 2
"""This release's number; each release has its own."""

SIGNED_CHANGES = 2
"""From this protocol on, additions, promotions and rollbacks need a signed request."""

NEW: dict[str, int] = {
    "AcceptProtocol": 2,
    "AuthorizeRollback": 2,
    "Finalize": 2,
    "GlobalModel.study_digest": 2,
    "Promote": 2,
    "ProtocolUpgrade": 2,
    "UpgradeSigned": 2,
    "UpgradeWanted": 2,
}
"""What was added since protocol 1, with the first protocol that uses it. Older nodes refuse to read it.

A key of a study is called ``privacy.xyz``, and a value of one ``privacy.exchange = "xyz"``. A kind of message or of
request is called ``Xyz``, and a field in one, or in an entry of the log, ``Stored.xyz`` or ``Opening.sealed.xyz``.
"""

HANDSHAKE = frozenset({"UpgradeWanted", "UpgradeSigned"})
"""The messages that lead to a ``ProtocolUpgrade``, and so are sent before it."""

T = TypeVar("T", bound=Struct)


def news_in(asked: Study | Request | Change) -> Mapping[str, int]:
    """Return the entries of ``NEW`` that a study or a request uses."""
    asked = asked.study if isinstance(asked, StartStudy) else asked
    kind = "" if isinstance(asked, Study) else wire_tag(type(asked))
    return {name: NEW[name] for name in _names(kind, msgspec.to_builtins(asked)) if name in NEW}


def _names(key: str, value: object) -> Iterator[str]:
    yield key
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _names(f"{key}.{name}" if key else name, each)
    elif isinstance(value, list):
        for each in value:
            yield from _names(key, each)
    else:
        yield f"{key} = {msgspec.json.encode(value).decode()}"


def is_known(message: Struct, number: int) -> bool:
    """Tell whether nodes with protocol ``number`` know this kind of message."""
    kind = wire_tag(type(message))
    return kind in HANDSHAKE or NEW.get(kind, 1) <= number


def fitted(thing: T, number: int, place: str = "") -> T:
    """Return a message or an entry of the log without the fields that protocol ``number`` doesn't know.

    ``place``: of ``thing`` in a larger message.

    A ``Request`` stays whole, as it is refused if a member doesn't know all of it.
    """
    if all(since <= number for since in NEW.values()):
        return thing
    changes: dict[str, object] = {}
    for name in thing.__struct_fields__:
        value, inner = getattr(thing, name), f"{place or wire_tag(type(thing))}.{name}"
        if NEW.get(inner, 1) > number:
            changes[name] = UNSET
        elif isinstance(value, Struct) and not isinstance(value, Request | Change):
            changes[name] = fitted(value, number, inner)
    return msgspec.structs.replace(thing, **changes)
