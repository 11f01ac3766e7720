"""The log's hash chain. Each log point's hash covers the entries up to it, so it identifies one history."""

import hashlib
from collections.abc import Iterable

import msgspec

from appliance.raft.messages import NOTHING, End, Entry, Hash, LogPoint

_encoder = msgspec.msgpack.Encoder()


def unchained(end: End) -> LogPoint:
    """Return the point of an entry of release 0.1, or of the empty log. Its hash covers only the term and index.

    Nodes of that release retained different parts of their logs, so they can't all compute a hash of the whole log.
    """
    return LogPoint(*end, hashlib.sha256(_encoder.encode(end)).digest())


BEGINNING = unchained(NOTHING)


def is_unchained(mark: LogPoint) -> bool:
    """Return whether a point's hash does not cover the entries up to it."""
    return mark == unchained(mark.end)


def following(mark: LogPoint, entry: Entry) -> LogPoint:
    """Return the point of the entry that follows a point. The first ``leads`` entry starts the chain."""
    if entry.kind != "leads" and is_unchained(mark):
        return unchained((entry.term, entry.index))
    return LogPoint(entry.term, entry.index, along(mark.chain, [digest_of(entry)]))


def digest_of(entry: Entry) -> Hash:
    """Return the hash of a single entry."""
    return hashlib.sha256(_encoder.encode(entry)).digest()


def along(chain: Hash, digests: Iterable[Hash]) -> Hash:
    """Return the chain hash after appending the entries with these hashes."""
    for digest in digests:
        chain = hashlib.sha256(chain + digest).digest()
    return chain
