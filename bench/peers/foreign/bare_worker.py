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
    folder = Path(sys.argv[1])
    tasks = [Task(shard, judges=shard == 0) for shard in range(SHARDS)]
    save(folder / "fresh.npz", tasks[0].weights())
    answer({"ready": True})
    for line in sys.stdin:
        order = json.loads(line)
        base = read(folder / "base.npz")
        if "judge" in order:
            answer({"accuracy": tasks[0].accuracy(base)})
        else:
            save(folder / f"{order['shard']}.npz", tasks[order["shard"]].train(base, order["round"]))
            answer(order)


def answer(content: dict[str, object]) -> None:
    """Write one JSON line to stdout."""
    print(json.dumps(content), flush=True)


def save(path: Path, weights: Weights) -> None:
    """Write weights to an .npz file."""
    np.savez(path, *weights)


def read(path: Path) -> Weights:
    """Read weights from an .npz file."""
    with np.load(path) as arrays:
        return [arrays[name] for name in arrays.files]


if __name__ == "__main__":
    main()
