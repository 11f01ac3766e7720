"""Gives one message to the ClientApp. As under a SuperNode, each message has its own process.

It seeds nothing: with a seed that other sites know, they could subtract an app's privacy noise.
"""

import sys
from pathlib import Path

from appliance.trainer.flower.app import App, arrays_in, decode, encode, with_dtypes
from appliance.trainer.flower.exchange_files import read_arrays, read_json, write_arrays, write_json
from appliance.trainer.flower.plan import read_plan
from appliance.trainer.programs.bootstrap import read_setup


def main(step: str, number: str, node_id: str, state: str) -> None:
    """Read ``model`` from the scratch directory, and write ``reply``, ``update`` and ``state`` there."""
    setup = read_setup()
    scratch, plan = Path(setup["scratch"]), read_plan(Path(setup["code"]))
    app, message = App(plan["run_config"]), plan["rounds"][int(number)][step]
    dtypes = next(plan["dtypes"][index] for kind, index in message["records"].values() if kind == "ArrayRecord")
    content = decode(message["records"], with_dtypes(read_arrays(scratch / "model"), dtypes))
    context = app.context(int(node_id), setup["node_config"], read_json(Path(state)) if state else None)
    reply = app.call_client(message, content, context)
    if step == "train":
        write_arrays(scratch / "update", arrays_in(reply))
    write_json(scratch / "state", encode(context.state, with_arrays=True))
    write_json(scratch / "reply", encode(reply))


if __name__ == "__main__":
    main(*sys.argv[1:])
