"""A program maps the node's own file of a large model, and copies the model if it can't."""

import errno
import fcntl
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import compute_digest
from appliance.site import connection as connection_module
from appliance.site.connection import Connection
from appliance.site.mapped_file import MIN_FILE_BYTES, writable_copy
from tests.unit.site.server import Node

LARGE = b"m" * MIN_FILE_BYTES


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path) as node:
        yield node


@pytest.fixture
def connection(node: Node) -> Iterator[Connection]:
    connection = Connection(node.socket, timeout_s=60)
    yield connection
    connection.close()


def test_large_model_is_the_nodes_file_and_read_only(node: Node, connection: Connection, caplog) -> None:
    digest = node.models.put(LARGE)
    content = connection.download(digest)

    assert os.path.samestat(os.fstat(content.descriptor), node.models.path(digest).stat())
    assert fcntl.fcntl(content.descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
    assert not os.get_inheritable(content.descriptor)
    writable_copy(content)[0] = 0
    assert node.models.get(digest) == LARGE
    assert not caplog.records


def test_model_stays_readable_after_the_node_deletes_it(node: Node, connection: Connection) -> None:
    digest = node.models.put(LARGE)
    content = connection.download(digest)
    node.models.mark_for_deletion([digest])
    node.models.delete_marked()
    assert content[:] == LARGE


def test_small_model_is_bytes(node: Node, connection: Connection) -> None:
    assert connection.download(node.models.put(b"small")) == b"small"


def test_model_is_copied_if_no_descriptor_arrives(node: Node, connection: Connection, monkeypatch) -> None:
    monkeypatch.setattr(socket, "send_fds", lambda sock, buffers, _: sock.sendmsg(buffers))  # as a forwarded socket
    assert connection.download(node.models.put(LARGE))[:] == LARGE


def test_model_is_copied_if_its_file_may_not_be_mapped(node: Node, connection: Connection, monkeypatch) -> None:
    def refuse(descriptor: int) -> None:
        os.close(descriptor)
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(connection_module, "load", refuse)
    assert connection.download(node.models.put(LARGE))[:] == LARGE


def test_missing_model_is_an_error(connection: Connection) -> None:
    with pytest.raises(OperatorError, match="not on this node"):
        connection.download(compute_digest(b"missing"))


def test_missing_node_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(NodeGoneError):
        Connection(tmp_path / "site.sock", timeout_s=60).download(compute_digest(LARGE))
