"""Gives one message to the ClientApp. As under a SuperNode, each message has its own process.

It seeds nothing: with a seed that other sites know, they could subtract an app's privacy noise.
"""

import contextlib
import http.client
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from appliance.common.errors import NodeGoneError
from appliance.system.steps import StepReporter, counting_forward_passes
from appliance.system.unix_sockets import UnixConnection
from appliance.trainer.flower.app import App, arrays_in, decode, encode, with_dtypes, with_zeroed_integers
from appliance.trainer.flower.exchange_files import read_arrays, read_json, write_arrays, write_json
from appliance.trainer.flower.plan import Message, Plan, read_plan
from appliance.trainer.programs.bootstrap import read_setup, start_up_marker

_REPORT_INTERVAL_S = 1.0
_REPORT_TIMEOUT_S = 10.0


class _Node:
    """Stands in for ``Site``, whose dependencies the app's interpreter may lack."""

    def ask(self, method: str, path: str, body: bytes) -> bytes:
        with contextlib.closing(UnixConnection(Path(os.environ["P2PFL_SITE"]), _REPORT_TIMEOUT_S)) as connection:
            try:
                connection.request(method, path, body)
                return connection.getresponse().read()
            except (OSError, http.client.HTTPException) as error:
                raise NodeGoneError(str(error)) from None


def _content_with_model(message: Message, plan: Plan, model_path: Path) -> Any:
    """Return a recorded message's ``RecordDict``, filled with a model in the dtypes that the ServerApp sent."""
    dtypes_index = next(index for kind, index in message["records"].values() if kind == "ArrayRecord")
    dtypes = plan["dtypes"][dtypes_index]
    arrays = with_dtypes(read_arrays(model_path), dtypes)
    return decode(message["records"], arrays)


@contextlib.contextmanager
def _reporting_steps(work_number: int) -> Iterator[None]:
    """Report this process's steps, which the heartbeats of its parent can't see."""
    reporter = StepReporter(work_number)
    done = threading.Event()

    def report_until_done() -> None:
        node = _Node()
        while not done.wait(_REPORT_INTERVAL_S):
            reporter.report(node)
        reporter.report(node)

    thread = threading.Thread(target=report_until_done, name="p2pfl-steps", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def main(step: str, round_number: str, node_id: str, state_path: str, work_number: str) -> None:
    """Read ``model`` from the scratch directory, and write ``reply``, ``update`` and ``state`` there.

    ``state_path`` is the file with the ClientApp's ``context.state``, or "" if it has no state yet.
    """
    setup = read_setup()
    scratch = Path(setup["scratch"])
    plan = read_plan(Path(setup["code"]))
    app = App(plan["run_config"])

    message = plan["rounds"][int(round_number)][step]
    content = _content_with_model(message, plan, scratch / "model")
    state = read_json(Path(state_path)) if state_path else None
    context = app.context(int(node_id), setup["node_config"], state)
    del state  # the context has a decoded copy, which may be as large as the model
    app.load_client()  # first, because it may import PyTorch
    start_up_marker(scratch).unlink(missing_ok=True)
    counting = counting_forward_passes() if step == "evaluate" else contextlib.nullcontext()
    with _reporting_steps(int(work_number)), counting:
        reply = app.call_client(message, content, context)

    if step == "train":
        update = arrays_in(reply)
        if plan.get("zeroes_integers"):
            update = with_zeroed_integers(update)
        write_arrays(scratch / "update", update)
    write_json(scratch / "state", encode(context.state, with_arrays=True))
    write_json(scratch / "reply", encode(reply))


if __name__ == "__main__":
    main(*sys.argv[1:])
