"""What ``test_stream_manager.py`` shares with other tests."""

from appliance.cluster.mesh.mesh import HttpMesh


class StreamRecorder:
    """Records the messages and connection events of a mesh's consensus streams."""

    def __init__(self, mesh: HttpMesh) -> None:
        self.received: list[tuple[str, bytes]] = []
        self.events: list[tuple[str, str]] = []
        mesh.streams.attach(
            lambda peer, content: self.received.append((peer, content)),
            lambda peer: self.events.append(("connected", peer)),
            lambda peer: self.events.append(("disconnected", peer)),
        )


def count_streams(mesh: HttpMesh, peer: str) -> int:
    return len(mesh.streams._peers[peer].streams)
