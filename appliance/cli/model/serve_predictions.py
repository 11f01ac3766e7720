"""The process that ``Node.predict`` keeps between its calls; see ``appliance.sdk.prediction_process``."""

import contextlib
import os
import sys
import traceback
from multiprocessing.connection import Connection

import click
import msgspec

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import PROGRAM
from appliance.common.frames import command_variables
from appliance.sdk.prediction_process import Call, Outcome

IDLE_TIMEOUT_S = 600.0


@click.command(name="serve-predictions", cls=Command, hidden=True)
@click.pass_context
def serve_predictions(context: click.Context) -> None:
    """For Node: run model predict for each call that arrives on standard input, which is a socket."""
    program = context.find_root().command
    connection = Connection(os.dup(sys.stdin.fileno()))
    with connection, contextlib.suppress(EOFError, ConnectionError):
        while connection.poll(IDLE_TIMEOUT_S):
            _serve_call(program, connection)


def _serve_call(program: click.Command, connection: Connection) -> None:
    call = msgspec.msgpack.decode(connection.recv_bytes(), type=Call)
    connection.send_bytes(b"accepted")
    outcome = _run(program, call)
    connection.send_bytes(msgspec.msgpack.encode(outcome))


def _run(program: click.Command, call: Call) -> Outcome:
    from click.testing import CliRunner  # noqa: PLC0415 - slow to import

    # A call names no command and no variable, so a rule of sudo for this command grants nothing else.
    words = ["model", "predict", *map(os.fsdecode, call.words)]
    variables = command_variables(os.fsdecode(call.config))
    result = CliRunner().invoke(program, words, input=call.stdin, env=variables, prog_name=PROGRAM)

    stderr = result.stderr_bytes
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        lines = traceback.format_exception(result.exception)
        stderr += "".join(lines).encode(errors="replace")
    return Outcome(status=result.exit_code, stdout=result.stdout_bytes, stderr=stderr)
