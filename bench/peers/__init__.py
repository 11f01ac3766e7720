"""Compares p2pfl-node with Flower and plain PyTorch on one machine and the same task.

    python -m bench.peers DATA [--rounds 10] [--repeats 2] [--kills 1] [--only KEY ...] [--out FILE]

DATA is a directory that torchvision.datasets.MNIST(DATA, download=False) can read. All frameworks run the same task:
the paper's network (784-128-2096-10), five shards of 12,000 images, one local epoch per round, batch size 64, Adam
1e-3, one thread per participant, FedAvg over the five updates, and evaluation on 10,000 test images once per round.
p2pfl-node uses its own training loop. The others share the standard PyTorch loop in ``foreign.task``, so that only the
framework differs.

The first run installs Flower into a virtual environment in ``.bench/``. Measurements run in isolated
namespaces (``bench.isolation``). Runs are interleaved, so that background load affects all frameworks equally. Metrics:

- round time: from one global model to the next, on the aggregator's clock; the first round of each run is a warm-up;
- time to accuracy: from the start of the first round to the first global model that reaches the target;
- memory: the peak over all processes together, sampled once per second from the first round on;
- traffic: loopback bytes per round, after the warm-up round;
- recovery time: from a SIGKILL of the aggregator in mid-round to the next global model.

Prints a Markdown table to stdout and progress to stderr, and writes JSON to FILE.
"""
