"""The process that runs one job for a command, to which its standard input and output are connected.

It may run in a site's own Python, so it imports only the libraries that the trainer needs.
"""

import contextlib
import importlib
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, NoReturn

from appliance import __version__
from appliance.common.errors import ApplianceError, OperatorError
from appliance.common.problems.faults import SANDBOX_ADVICE
from appliance.common.text_sanitizing import escape_unprintable
from appliance.system.hangup import interrupt_on_hangup
from appliance.system.sandbox import has_sandbox
from appliance.trainer.loading.task_errors import print_traceback
from appliance.trainer.programs.descendants import fork_under_subreaper
from appliance.trainer_jobs import messages
from appliance.trainer_jobs.missing_modules import describe_missing_module

_STDIN = 0
_STDOUT = 1
_STDERR = 2


class _RemoteCaller:
    """The ``Caller`` in a worker, which forwards each call to the command."""

    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader = reader
        self._writer = writer

    def progress(self, text: str, done: float = 0, total: float | None = None) -> None:
        messages.send(self._writer, messages.Progress(text=escape_unprintable(text), done=done, total=total))

    def ask(self, question: str, answers: Sequence[str], default: str | None) -> str:
        messages.send(self._writer, messages.Question(text=question, answers=list(answers), default=default))
        answer: str = messages.receive(self._reader, str)
        return answer

    @contextlib.contextmanager
    def writing(self, target: Path) -> Iterator[Path]:
        with tempfile.TemporaryDirectory(prefix="p2pfl-node.output.") as directory:
            path = Path(directory, target.name)
            try:
                yield path
            except OperatorError as error:
                raise error.with_original_paths(str(target), str(path)) from None

            with path.open("rb") as file:
                while chunk := file.read(messages.CHUNK_BYTES):
                    messages.send(self._writer, messages.OutputChunk(chunk))


def main() -> NoReturn:
    fork_under_subreaper()
    reader, writer = _take_standard_streams()
    interrupt_on_hangup(reader.fileno())

    with contextlib.suppress(ConnectionError, KeyboardInterrupt):
        writer.write(messages.GREETING)
        writer.flush()
        replies = _run(reader, writer)
        sys.stdout.flush()
        for reply in replies:
            messages.send(writer, reply)
    os._exit(0)  # a task may have left threads running


def _take_standard_streams() -> tuple[IO[bytes], IO[bytes]]:
    """Return the connection to the command, and redirect what a task prints to standard error."""
    reader = os.fdopen(os.dup(_STDIN), "rb")
    writer = os.fdopen(os.dup(_STDOUT), "wb")

    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), _STDIN)
    os.dup2(_STDERR, _STDOUT)
    sys.stdout = sys.stderr
    os.environ["PYTHONUNBUFFERED"] = "1"  # child processes are killed at the end, and would lose their buffers
    return reader, writer


def _run(reader: IO[bytes], writer: IO[bytes]) -> list[object]:
    """Receive and run a job. Return the last messages to send: ``Finished`` and the result, or ``Failed``."""
    try:
        request = messages.receive(reader, messages.Request)
        if request.version != __version__:
            raise OperatorError(
                f"this command is of release {request.version}, and the trainer of {__version__}",
                remedy="use /usr/bin/p2pfl-node",
            )
        if request.needs_sandbox and not has_sandbox():
            raise OperatorError(f"systemd has not applied the trainer's sandbox, so nothing was run. {SANDBOX_ADVICE}")
        if request.directory is not None:
            with contextlib.suppress(OSError):  # the job then fails only if it has a relative path
                os.chdir(request.directory)

        module = importlib.import_module(request.module)
        job_class = getattr(module, request.name)
        job = messages.receive(reader, job_class)
        result = job.run(_RemoteCaller(reader, writer))
        return [messages.Finished(), result]
    except ApplianceError as error:
        print_traceback(error)
        return [messages.Failed.of(error if isinstance(error, OperatorError) else OperatorError(error))]
    except ModuleNotFoundError as error:
        description = describe_missing_module(error) or error
        failure = OperatorError(f"{sys.executable}: {description}")
    except (Exception, SystemExit) as error:  # a study's code may raise anything
        failure = OperatorError(f"{type(error).__name__}: {error}")
    return [messages.Failed.of(failure)]


if __name__ == "__main__":
    main()
