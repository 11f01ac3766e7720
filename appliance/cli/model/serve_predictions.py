"""The process that ``Node.predict`` keeps between its calls; see ``appliance.sdk.prediction_process``."""

import contextlib
import os
import sys
import traceback
from multiprocessing.connection import Connection

import click
import msgspec
from click.testing import CliRunner, Result

from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import PROGRAM
from appliance.common.frames import command_variables
from appliance.sdk.prediction_process import Call, Outcome
from appliance.system.hangup import interrupt_on_hangup

IDLE_TIMEOUT_S = 600.0


@click.command(name="serve-predictions", cls=Command, hidden=True)
@click.pass_context
def serve_predictions(context: click.Context) -> None:
    """For Node: run model predict for each call that arrives on standard input, which is a socket."""
    program = context.find_root().command
    connection = Connection(os.dup(sys.stdin.fileno()))
    with contextlib.suppress(EOFError, ConnectionError, KeyboardInterrupt):
        interrupt_on_hangup(connection.fileno())
        is_usable = True
        while is_usable and connection.poll(IDLE_TIMEOUT_S):
            is_usable = _serve_call(program, connection)
    os._exit(0)  # the hangup must not interrupt the interpreter's exit


def _serve_call(program: click.Command, connection: Connection) -> bool:
    """Answer one call. Return False after a crash, whose cause may be this process's state."""
    call = msgspec.msgpack.decode(connection.recv_bytes(), type=Call)
    connection.send_bytes(b"accepted")
    result = _run(program, call)

    stderr = result.stderr_bytes
    has_crashed = result.exception is not None and not isinstance(result.exception, SystemExit)
    if has_crashed:
        lines = traceback.format_exception(result.exception)
        stderr += "".join(lines).encode(errors="replace")

    outcome = Outcome(status=result.exit_code, stdout=result.stdout_bytes, stderr=stderr)
    connection.send_bytes(msgspec.msgpack.encode(outcome))
    return not has_crashed


def _run(program: click.Command, call: Call) -> Result:
    # A call names no command and no variable, so a rule of sudo for this command grants nothing else.
    words = ["model", "predict", *map(os.fsdecode, call.words)]
    variables = command_variables(os.fsdecode(call.config))
    return CliRunner().invoke(program, words, input=call.stdin, env=variables, prog_name=PROGRAM)
