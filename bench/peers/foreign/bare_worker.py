"""A plain PyTorch worker. Reads JSON lines such as ``{"shard": 2, "round": 7}`` and replies with one line when done.

Weights are exchanged through the directory given as the argument: this request reads ``base.npz`` and writes ``2.npz``.
``{"judge": true}`` evaluates the base model.
"""

import json
import sys
from pathlib import Path

import numpy as np

from bench.peers.foreign.task import SHARDS, Task, Weights


def main() -> None:
    """Serve requests until stdin closes."""
    directory = Path(sys.argv[1])
    tasks = [Task(shard, evaluates=shard == 0) for shard in range(SHARDS)]
    save_weights(directory / "fresh.npz", tasks[0].weights())
    respond({"ready": True})
    for line in sys.stdin:
        request = json.loads(line)
        base = load_weights(directory / "base.npz")
        if "judge" in request:
            respond({"accuracy": tasks[0].accuracy(base)})
        else:
            save_weights(directory / f"{request['shard']}.npz", tasks[request["shard"]].train(base, request["round"]))
            respond(request)


def respond(content: dict[str, object]) -> None:
    """Write one JSON line to stdout."""
    print(json.dumps(content), flush=True)


def save_weights(path: Path, weights: Weights) -> None:
    """Write weights to an .npz file."""
    np.savez(path, *weights)


def load_weights(path: Path) -> Weights:
    """Read weights from an .npz file."""
    with np.load(path) as arrays:
        return [arrays[name] for name in arrays.files]


if __name__ == "__main__":
    main()
