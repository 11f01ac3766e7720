"""Marks: the hash of each entry covers all entries before it, so that one hash names one history."""

import hashlib
from collections.abc import Iterable

import msgspec

from appliance.raft.messages import NOTHING, End, Entry, Hash, LogPoint

_encoder = msgspec.msgpack.Encoder()


def unchained(end: End) -> LogPoint:
    """Return the mark of a place that version 0.1 wrote, or of the beginning: the hash covers term and index alone.

    Nodes of that version kept different parts of their logs, so they can't all calculate a hash of the whole log.
    """
    return LogPoint(*end, hashlib.sha256(_encoder.encode(end)).digest())


BEGINNING = unchained(NOTHING)


def is_unchained(mark: LogPoint) -> bool:
    """Say whether entries that lead to a mark are not covered by it."""
    return mark == unchained(mark.end)


def following(mark: LogPoint, entry: Entry) -> LogPoint:
    """Return the mark of the entry after a mark. The first leader of this version begins the chain."""
    if entry.kind != "leads" and is_unchained(mark):
        return unchained((entry.term, entry.index))
    return LogPoint(entry.term, entry.index, along(mark.chain, [digest_of(entry)]))


def digest_of(entry: Entry) -> Hash:
    """Return the hash of one entry alone."""
    return hashlib.sha256(_encoder.encode(entry)).digest()


def along(chain: Hash, digests: Iterable[Hash]) -> Hash:
    """Return the hash of a log that goes on with the entries of these hashes."""
    for digest in digests:
        chain = hashlib.sha256(chain + digest).digest()
    return chain
