"""The training programs of a site: which one holds each study's work, and which batch jobs are queued."""

import asyncio
import logging
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from appliance.common.clock import Clock
from appliance.common.errors import StateError
from appliance.common.ids import Monotonic, StudyName
from appliance.site.work_orders import Assignment
from appliance.system.checksummed import read_or_default, write_checksummed

MAX_QUEUE_TIME_S = 365 * 24 * 3600
_MAGIC = b"p2pfl-node queued jobs 1\n"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Caller:
    """The sender of a request. Equal callers are one program.

    Attributes:
        pid: its process ID; 0 if it is in another PID namespace.
        token: tells apart programs with the same ``pid``. Empty for a client that sends none, such as curl.
        is_trainer: whether it is the built-in trainer, or a bundled program that the trainer has started.
        is_auxiliary: whether it is the trainer's auxiliary process, or a program that this process has started.
    """

    pid: int = 0
    token: str = ""
    user: str = ""
    is_trainer: bool = field(default=False, compare=False)
    is_auxiliary: bool = field(default=False, compare=False)
    connection: asyncio.BaseTransport | None = field(default=None, compare=False)

    def __str__(self) -> str:
        if self.pid:
            return f"process {self.pid} of {self.user}"
        return f"a process of {self.user}"


@dataclass(slots=True, eq=False)
class Program:
    """A caller that polls for the work of one study or, if ``study`` is None, of all studies.

    Attributes:
        contact_at: when the node last heard from the program.
        assignment: the latest work that the program was given.
        connections: the connections on which the program has polled. They close when the program dies.
        device: the device that the program has named; empty if it has named none.
    """

    caller: Caller
    study: StudyName | None
    contact_at: Monotonic
    pending_polls: int = 0
    assignment: Assignment | None = None
    connections: list[asyncio.BaseTransport] = field(default_factory=list)
    device: str = ""

    @property
    def open_connections(self) -> list[asyncio.BaseTransport]:
        return [connection for connection in self.connections if not connection.is_closing()]


class JobDeclaration(Struct, frozen=True, forbid_unknown_fields=True):
    """A batch job that starts within ``timeout_s`` to do the work of ``study``. None stands for any study."""

    timeout_s: Annotated[float, Meta(ge=0, le=MAX_QUEUE_TIME_S)]
    name: Annotated[str, Meta(max_length=100, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")] = ""
    study: StudyName | None = None


class QueuedJob(Struct, frozen=True):
    declaration: JobDeclaration
    declared_at: float


class QueuedJobs:
    """The latest job declaration for each study. With a ``path``, the declarations outlast a restart of the node."""

    def __init__(self, clock: Clock, path: Path | None = None) -> None:
        self._clock = clock
        self._path = path
        self._save_lock = threading.Lock()
        self._jobs: list[QueuedJob] = []

        if path is not None:
            decoder = msgspec.json.Decoder(list[QueuedJob])
            stored: list[QueuedJob] = read_or_default([], path, _MAGIC, decoder.decode)
            for job in stored:
                declared_at = min(job.declared_at, clock())  # the monotonic clock starts again at a reboot
                self._jobs.append(QueuedJob(declaration=job.declaration, declared_at=declared_at))

    async def declare(self, declaration: JobDeclaration) -> None:
        others = [job for job in self._jobs if job.declaration.study != declaration.study]
        self._jobs = [*others, QueuedJob(declaration=declaration, declared_at=self._clock())]
        await asyncio.to_thread(self._save)

    def active(self) -> list[QueuedJob]:
        """Return the jobs that have not timed out, and forget the others.

        A reboot restarts the monotonic clock, and would revive an expired job that is still on disk.
        """
        jobs = [job for job in self._jobs if self._clock() < job.declared_at + job.declaration.timeout_s]
        if jobs != self._jobs:
            self._jobs = jobs
            asyncio.get_running_loop().run_in_executor(None, self._save)
        return jobs

    def find(self, study: StudyName) -> QueuedJob | None:
        """Return an active job that will do the work of a study; None if no job will."""
        for job in self.active():
            if job.declaration.study in (None, study):
                return job
        return None

    def _save(self) -> None:
        try:
            with self._save_lock:
                if self._path is not None:
                    write_checksummed(self._path, _MAGIC, msgspec.json.encode(self._jobs))
        except StateError as error:
            log.warning("a restart of the node will not know which jobs are queued: %s", error)
