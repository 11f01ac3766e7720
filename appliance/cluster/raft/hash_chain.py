"""The log's hash chain. Each log point's hash covers the entries up to it, so it identifies one history."""

import hashlib
from collections.abc import Iterable

import msgspec

from appliance.cluster.raft.messages import NULL_ENTRY_ID, TERM_START, Entry, EntryId, Hash, LogPoint

_encoder = msgspec.msgpack.Encoder()


def unchained_point(entry_id: EntryId) -> LogPoint:
    """Return the point of an entry of release 0.1, or of the empty log. Its hash covers only the term and index.

    Nodes of that release retained different parts of their logs, so they can't all compute a hash of the whole log.
    """
    term, index = entry_id
    digest = hashlib.sha256(_encoder.encode(entry_id)).digest()
    return LogPoint(term=term, index=index, chain=digest)


GENESIS = unchained_point(NULL_ENTRY_ID)


def is_unchained(point: LogPoint) -> bool:
    """Return whether a point's hash does not cover the entries up to it."""
    return point == unchained_point(point.entry_id)


def next_point(point: LogPoint, entry: Entry) -> LogPoint:
    """Return the log point of the entry that follows ``point``.

    The chain starts at the first entry of kind ``TERM_START``. Earlier entries are of release 0.1.
    """
    if entry.kind != TERM_START and is_unchained(point):
        return unchained_point((entry.term, entry.index))
    chain = extend_chain(point.chain, [hash_entry(entry)])
    return LogPoint(term=entry.term, index=entry.index, chain=chain)


def hash_entry(entry: Entry) -> Hash:
    """Return the hash of a single entry."""
    return hashlib.sha256(_encoder.encode(entry)).digest()


def extend_chain(chain: Hash, digests: Iterable[Hash]) -> Hash:
    """Return the chain hash after appending the entries with these hashes."""
    for digest in digests:
        chain = hashlib.sha256(chain + digest).digest()
    return chain
