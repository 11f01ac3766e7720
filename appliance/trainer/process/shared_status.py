"""The memory through which the supervisor watches a task process."""

import ctypes
import json
import mmap
import os
import tempfile
import weakref
from typing import Self

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.consent.approvals import Approvals
from appliance.protocol.study import Study

_NO_WORK = -1
_MAX_TEXT_LENGTH = 4000
_REASON_BYTES = 2**16
"""Holds an error's fields as JSON, in which a character takes up to six bytes."""
_SHARED_MEMORY_DIR = "/dev/shm"  # noqa: S108 - for a file without a name
_DIGEST_BYTES = len(compute_digest(b""))


class SharedStatus(ctypes.Structure):
    """Shared memory that the task process writes and its parent reads, even after the process has crashed."""

    heartbeats: int
    """A counter that keeps increasing unless the task hangs."""
    fd: int
    """The descriptor of the memory, by which it outlasts an ``exec``."""
    rereads: int
    """How many processes in a row have exited because the data changed while they read it."""
    has_handed_over: bool
    """Whether the process only waits for a finished study's script, so that a new one must do the work."""
    is_loading: bool
    has_submitted: bool
    """Whether the process has submitted a result."""
    lacks_memory: bool
    """Whether the process has exited with a MemoryError."""
    table: bytes
    """The result of ``identify_load`` if the process loads a table or has loaded one; otherwise empty."""
    _fields_ = (
        ("rereads", ctypes.c_uint64),
        ("heartbeats", ctypes.c_uint64),
        ("has_handed_over", ctypes.c_bool),
        ("is_loading", ctypes.c_bool),
        ("has_submitted", ctypes.c_bool),
        ("lacks_memory", ctypes.c_bool),
        ("table", ctypes.c_char * _DIGEST_BYTES),
        ("_study", ctypes.c_char * _DIGEST_BYTES),
        ("_has_bundle", ctypes.c_bool),
        ("_lowers_minimum", ctypes.c_bool),
        ("_work", ctypes.c_int64),
        ("_reason_length", ctypes.c_int32),
        ("_reason", ctypes.c_ubyte * _REASON_BYTES),
    )

    @classmethod
    def create(cls) -> Self:
        directory = _SHARED_MEMORY_DIR if os.access(_SHARED_MEMORY_DIR, os.W_OK) else None
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            file.write(bytes(ctypes.sizeof(cls)))
            status = cls.attach(os.dup(file.fileno()))
        status.clear()
        return status

    @classmethod
    def attach(cls, fd: int) -> Self:
        """Map the memory, which forked children then share."""
        os.set_inheritable(fd, False)
        status = cls.from_buffer(mmap.mmap(fd, ctypes.sizeof(cls)))
        status.fd = fd
        weakref.finalize(status, os.close, fd)
        return status

    def clear(self) -> None:
        """Reset everything except ``rereads``, for a new process."""
        self.heartbeats = 0
        self.is_loading = False
        self.has_submitted = False
        self.lacks_memory = False
        self.table = b""
        self._work = _NO_WORK
        self._reason_length = 0
        self._study = b""

    def set_study(self, study: Study) -> None:
        """Record the study whose code the process is about to load."""
        self._has_bundle = bool(study.task.bundle)
        self._lowers_minimum = study.privacy.lowers_validation_minimum
        self._study = study.digest.encode()

    def is_revoked(self, approvals: Approvals) -> bool:
        """Return whether the process has loaded the code of a study whose approval is gone."""
        digest = self._study.decode(errors="replace")
        if not digest:
            return False

        try:
            return not approvals.covers(digest, has_bundle=self._has_bundle, lowers_minimum=self._lowers_minimum)
        except OSError:  # an unreadable approval counts as missing
            return True

    def heartbeat(self) -> None:
        """Signal liveness to the parent."""
        self.heartbeats += 1

    @property
    def current_work(self) -> int | None:
        """The number of the work order in progress, or None if idle."""
        number = self._work  # read once, because another process writes it
        return None if number < 0 else number

    @current_work.setter
    def current_work(self, number: int | None) -> None:
        self.heartbeat()
        self._work = _NO_WORK if number is None else number

    @property
    def exit_error(self) -> OperatorError | None:
        """Why the process has exited; None if it has recorded no reason."""
        try:
            cause, kind, remedy, command = json.loads(bytes(self._reason[: self._reason_length]))
        except ValueError:
            return None
        return OperatorError(cause, kind=kind, remedy=remedy, command=command)

    @exit_error.setter
    def exit_error(self, error: OperatorError | None) -> None:
        if error is None:
            self._reason_length = 0
            return

        fields = error.fields._replace(cause=error.cause[:_MAX_TEXT_LENGTH], remedy=error.remedy[:_MAX_TEXT_LENGTH])
        encoded = json.dumps(fields, ensure_ascii=False).encode(errors="replace")[:_REASON_BYTES]
        self._reason[: len(encoded)] = encoded
        self._reason_length = len(encoded)
