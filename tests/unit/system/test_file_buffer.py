"""Freeing a file's space never makes its caller wait for long."""

import os
import queue
import tempfile
import threading

import pytest

from appliance.system.file_buffer import FileBuffer


@pytest.mark.parametrize(("size", "is_in_background"), [(2**20, False), (2**32 + 1, True)])
def test_large_deleted_file_is_freed_by_another_thread(tmp_path, monkeypatch, size, is_in_background):
    threads = queue.SimpleQueue()
    truncate = os.ftruncate
    with tempfile.TemporaryFile(dir=tmp_path) as file:
        file.truncate(size)
        buffer = FileBuffer(os.dup(file.fileno()), tmp_path)

    def record(fd, length):
        truncate(fd, length)
        threads.put(threading.get_ident())

    monkeypatch.setattr(os, "ftruncate", record)
    buffer.discard()

    assert (threads.get(timeout=30) != threading.get_ident()) == is_in_background
    with pytest.raises(ConnectionAbortedError):
        buffer[0:1]
