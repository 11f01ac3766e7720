"""The messages with which nodes move model-sized data (``appliance.cluster.mesh.blobs``), and report their progress."""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from appliance.common.ids import Identifier, NodeName
from appliance.protocol.base import ByteCount, Message, decode_with

BlobKind = Literal["model", "masked", "sum", "message"]
_Header = Annotated[str, Meta(max_length=100)]


class BlobRequest(Message, frozen=True, tag="BlobRequest"):
    """Requests a range of a blob: an immutable byte string that a peer holds.

    Attributes:
        kind, id: ``model``: a stored model or masked sum, by its SHA-256. ``masked``: the requester's shard of the
            peer's masked update, by cohort id. ``sum``: the shard of the masked sum that the peer owns, by cohort id.
            ``message``: an encoded message, by the id of its ``Offer``.
        start, stop: the range. A ``stop`` of None is the end of the blob.
        kem_key: an ML-KEM-768 key to which the bytes are to be encrypted, in addition to TLS; or empty.
    """

    kind: BlobKind
    id: Identifier
    start: ByteCount = 0
    stop: ByteCount | None = None
    kem_key: Annotated[bytes, Meta(max_length=1184)] = b""


class Offer(Message, frozen=True, tag="Offer"):
    """Announces a large message, which the receiver then pulls. ``headers`` are the HTTP headers that describe it."""

    id: Identifier
    size: ByteCount
    headers: Annotated[dict[_Header, _Header], Meta(max_length=8)]


class OfferStatus(Message, frozen=True, tag="OfferStatus"):
    """The reply to an ``Offer``. ``receiving`` is repeated while the transfer lasts."""

    id: Identifier
    state: Literal["receiving", "received", "failed"]


DownloadKind = Literal["round", "background"]
"""Whether a round needs a model, or the node only has to retain it."""


class TransferReport(Message, frozen=True, tag="TransferReport"):
    """A node's progress, sent about once a second while it receives or processes model-sized data.

    Attributes:
        done, total: the bytes of its incoming transfers; both 0 if there are none.
        is_computing: whether it is hashing, masking, unmasking or storing a model.
        waits_for: the peers that deliver their shards far more slowly than the others.
        download: set if it is downloading a whole model.
    """

    done: ByteCount
    total: ByteCount
    bytes_per_s: ByteCount
    is_computing: bool = False
    waits_for: Annotated[tuple[NodeName, ...], Meta(max_length=1000)] | UnsetType = UNSET
    download: DownloadKind | UnsetType = UNSET


_request_decoder = msgspec.msgpack.Decoder(BlobRequest)


def decode_blob_request(content: bytes) -> BlobRequest:
    """Decode a ``BlobRequest``. Raises RemoteError if it is malformed."""
    return decode_with(_request_decoder, content)
