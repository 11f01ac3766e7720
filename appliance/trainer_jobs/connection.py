"""A command's side of the connection to a worker. All that the worker sends is untrusted."""

import contextlib
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from appliance import __version__
from appliance.common.errors import OperatorError
from appliance.trainer_jobs import messages
from appliance.trainer_jobs.job import Caller, Job, Result

_MAX_LINE_BYTES = 2**16
_MAX_REASON_LENGTH = 200
_LOG_TIMEOUT_S = 2.0


@dataclass(frozen=True, slots=True)
class Connection:
    """A running worker.

    Attributes:
        writer, reader, log: the worker's standard input, output and error.
        directory: the working directory of the job; None keeps the worker's directory.
        describe_exit: returns why the worker has ended without a result.
        needs_sandbox: whether the worker must refuse the job if systemd has not applied its mounts.
    """

    writer: IO[bytes]
    reader: IO[bytes]
    log: IO[bytes]
    directory: Path | None
    describe_exit: Callable[[], str]
    needs_sandbox: bool = False

    def execute(
        self, job: Job[Result], caller: Caller, output: IO[bytes] | None, print_line: Callable[[str], None]
    ) -> Result:
        """Send a job, and return its result. Raises OperatorError."""
        relay = threading.Thread(target=self._relay_log, args=(print_line,), name="job-log", daemon=True)
        relay.start()

        try:
            self._await_greeting(print_line)
            self._send_job(job)
            return self._await_result(job, caller, output)
        except (EOFError, ConnectionError):
            raise OperatorError(self.describe_exit()) from None
        except ValueError as error:
            reason = str(error)[:_MAX_REASON_LENGTH]
            raise OperatorError(f"the trainer's process has sent an invalid result ({reason})") from None
        finally:
            relay.join(_LOG_TIMEOUT_S)  # a process that the job has started may keep the log open

    def _relay_log(self, print_line: Callable[[str], None]) -> None:
        with contextlib.suppress(OSError, ValueError):  # the log was closed
            while line := self.log.readline(_MAX_LINE_BYTES):
                print_line(_to_text(line))

    def _await_greeting(self, print_line: Callable[[str], None]) -> None:
        while line := self.reader.readline(_MAX_LINE_BYTES):
            if line.endswith(messages.GREETING):
                return
            print_line(_to_text(line))
        raise EOFError

    def _send_job(self, job: Job[Result]) -> None:
        request = messages.Request(
            version=__version__,
            module=type(job).__module__,
            name=type(job).__name__,
            directory=self.directory,
            needs_sandbox=self.needs_sandbox,
        )
        with contextlib.suppress(ConnectionError):  # the worker may have replied with the reason
            messages.send(self.writer, request)
            messages.send(self.writer, job)

    def _await_result(self, job: Job[Result], caller: Caller, output: IO[bytes] | None) -> Result:
        while True:
            match messages.receive(self.reader, messages.WorkerMessage):
                case messages.Progress(text, done, total):
                    caller.progress(text, done, total)
                case messages.Question(text, answers, default) if job.code is None:
                    answer = caller.ask(text, answers, default)
                    messages.send(self.writer, answer)
                case messages.OutputChunk(content) if output is not None:
                    output.write(content)
                case messages.Failed() as failure:
                    raise failure.to_error()
                case messages.Finished():
                    result: Result = messages.receive(self.reader, job.result_type)
                    return result
                case _:
                    raise ValueError("this job may not send such a message")


def _to_text(line: bytes) -> str:
    return line.decode(errors="replace").rstrip().expandtabs()
