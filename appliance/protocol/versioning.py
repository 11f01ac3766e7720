"""Protocol versions and their features, which let nodes of adjacent releases run in one cluster.

See CONTRIBUTING.md for how to add a feature.
"""

from collections.abc import Iterator, Mapping
from typing import TypeVar

import msgspec
from msgspec import UNSET, Struct

from appliance.common.study import Study
from appliance.protocol.base import wire_tag
from appliance.protocol.requests import Change, Request, StartStudy

PROTOCOL = 2
"""The protocol version of this release. Each release has its own."""

SIGNED_CHANGES = 2
"""The first protocol version in which additions, promotions and rollbacks need a signed request."""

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
"""The features added after protocol 1, each with the version that introduced it. Older nodes can't decode them.

A study key is written ``privacy.xyz``, and a value ``privacy.exchange = "xyz"``. A message or request type is written
as its wire tag, ``Xyz``, and a field of a message, request or log entry as ``Stored.xyz`` or ``Opening.sealed.xyz``.
"""

HANDSHAKE = frozenset({"UpgradeWanted", "UpgradeSigned"})
"""The wire tags of the messages that negotiate a ``ProtocolUpgrade``, and are therefore allowed before it."""

T = TypeVar("T", bound=Struct)


def news_in(asked: Study | Request | Change) -> Mapping[str, int]:
    """Return the entries of ``FEATURE_VERSIONS`` that a study or a request uses."""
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
    """Return whether nodes at protocol ``version`` support this message type."""
    kind = wire_tag(type(message))
    return kind in HANDSHAKE or NEW.get(kind, 1) <= number


def fitted(thing: T, number: int, place: str = "") -> T:
    """Return a message or log entry without the fields that protocol ``version`` lacks.

    ``path`` is the position of ``struct`` within an enclosing message. A nested ``Request`` is left intact, because it
    is rejected unless all members support all of it.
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
