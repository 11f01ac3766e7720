"""Gives one message to the ClientApp. As under a SuperNode, each message has its own process.

It seeds nothing: with a seed that other sites know, they could subtract an app's privacy noise.
"""

import sys
from pathlib import Path
from typing import Any

from appliance.trainer.flower.app import App, arrays_in, decode, encode, with_dtypes, with_zeroed_integers
from appliance.trainer.flower.exchange_files import read_arrays, read_json, write_arrays, write_json
from appliance.trainer.flower.plan import Message, Plan, read_plan
from appliance.trainer.programs.bootstrap import read_setup


def _content_with_model(message: Message, plan: Plan, model_path: Path) -> Any:
    """Return a recorded message's ``RecordDict``, filled with a model in the dtypes that the ServerApp sent."""
    dtypes_index = next(index for kind, index in message["records"].values() if kind == "ArrayRecord")
    dtypes = plan["dtypes"][dtypes_index]
    arrays = with_dtypes(read_arrays(model_path), dtypes)
    return decode(message["records"], arrays)


def main(step: str, round_number: str, node_id: str, state_path: str) -> None:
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
