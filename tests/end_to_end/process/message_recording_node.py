"""A node that records everything that it sends to its peers, before encryption.

Runs like ``p2pfl-node``. It writes ``sent.messages``, ``sent.frames`` and ``sent.envelopes`` next to its configuration.
"""

import sys
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import patch

from appliance.cli.main import main
from appliance.cluster.crypto.envelope import seal
from appliance.cluster.mesh.client import PeerClient
from appliance.cluster.mesh.stream import ConsensusStream

_put, _send, _seal = PeerClient.put, ConsensusStream.send, seal.seal_content


def _record(kind: str, parts: Iterable[bytes | bytearray | memoryview]) -> None:
    with Path(sys.argv[-1]).with_name(f"sent.{kind}").open("ab") as file:
        file.write(b"".join(parts))


def _recorded_put(client, message):
    _record("messages", [repr(message.headers).encode(), *message.parts])
    return _put(client, message)


def _recorded_send(stream, kind, content=b""):
    _record("frames", [content])
    return _send(stream, kind, content)


def _recorded_seal(parts, *others):
    _record("envelopes", parts)
    return _seal(parts, *others)


if __name__ == "__main__":
    with (
        patch.object(PeerClient, "put", _recorded_put),
        patch.object(ConsensusStream, "send", _recorded_send),
        patch.object(seal, "seal_content", _recorded_seal),
    ):
        main()
