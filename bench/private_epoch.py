"""Measures the CPU time of a private step beside Opacus's two modes, for three models and two batch sizes.

    python -m bench.private_epoch [--baseline COMMIT] [--models mlp cnn lora] [--batch-sizes 64 256] [--repeats 3]

The models are the built-in `ann` as a task, and two scripts: the CNN with dropout of PyTorch's MNIST example, and a
GPT-2 of two layers with LoRA on 32 tokens. The data is random. Each release has a process with one thread, and the
contenders take turns, after an epoch each to warm up. Opacus's default noise is not from a secure generator.

Prints JSON, by case and contender: the median CPU time of a step, and its ratio to that of Opacus's faster mode.
"""

import argparse
import contextlib
import functools
import gc
import json
import os
import statistics
import subprocess
import sys
import time
import warnings
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from appliance.dp_sgd.clipping import MAX_GRAD_NORM
from appliance.dp_sgd.epoch import EpochPlan, UnitReader, train_epoch
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import Training
from appliance.trainer.datasets.shards import Examples, Shard
from appliance.trainer.image_tasks import Ann, AnnTask
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.dp_sgd import DpSgdLoop
from appliance.trainer.training.shared_tensors import Network
from bench.arguments import at_least
from bench.releases import select_releases

ROWS = {"mlp": 1024, "cnn": 256, "lora": 256}
OPACUS_MODES = ("hooks", "ghost")
LEARNING_RATE = 0.001
NOISE = 1.0
CLASSES = 10
TOKENS = 32
VOCABULARY = 1000


def dropout_cnn():
    return nn.Sequential(
        nn.Conv2d(1, 32, 3),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Dropout(0.25),
        nn.Flatten(),
        nn.Linear(9216, 128),
        nn.ReLU(),
        nn.Dropout(0.5),
        nn.Linear(128, CLASSES),
    )


class Lora(nn.Module):
    def __init__(self):
        import peft  # noqa: PLC0415 - takes seconds
        import transformers  # noqa: PLC0415

        super().__init__()
        tokens = {"vocab_size": VOCABULARY, "bos_token_id": 0, "eos_token_id": 0}
        config = transformers.GPT2Config(n_layer=2, n_embd=128, n_head=4, use_cache=False, **tokens)
        self.body = peft.get_peft_model(transformers.GPT2Model(config), peft.LoraConfig(r=8, fan_in_fan_out=True))
        self.head = nn.Linear(config.n_embd, CLASSES)

    def forward(self, tokens):
        states = self.body(input_ids=tokens).last_hidden_state
        return self.head(states[:, -1])


MODELS = {"mlp": Ann, "cnn": dropout_cnn, "lora": Lora}


def make_dataset(name):
    rows = ROWS[name]
    inputs = torch.randint(VOCABULARY, (rows, TOKENS)) if name == "lora" else torch.rand(rows, 1, 28, 28)
    return TensorDataset(inputs, torch.randint(CLASSES, (rows,)))


def make_optimizer(model):
    """Return the optimizer that the built-in task has too."""
    return torch.optim.Adam([each for each in model.parameters() if each.requires_grad], LEARNING_RATE)


def prepare_opacus(name, batch_size, mode):
    import opacus  # noqa: PLC0415 - takes seconds

    model = MODELS[name]().train()
    if name == "mlp":  # Opacus supports no in-place activation
        model = nn.Sequential(nn.Flatten(), model.hidden1, nn.ReLU(), model.hidden2, nn.ReLU(), model.output)
    criterion = nn.CrossEntropyLoss()
    model, optimizer, *wrapped_criterion, loader = opacus.PrivacyEngine().make_private(
        module=model,
        optimizer=make_optimizer(model),
        criterion=criterion,
        data_loader=DataLoader(make_dataset(name), batch_size),
        noise_multiplier=NOISE,
        max_grad_norm=MAX_GRAD_NORM,
        grad_sample_mode=mode,
    )
    if wrapped_criterion:
        (criterion,) = wrapped_criterion

    def run_epoch():
        for inputs, targets in loader:
            optimizer.zero_grad()
            criterion(model(inputs), targets).backward()
            optimizer.step()

    return run_epoch


def prepare_task(plan, batch_size):
    random = np.random.default_rng(0)
    images = random.integers(256, size=(plan.rows, 28, 28), dtype=np.uint8)
    examples = Examples(images, random.integers(CLASSES, size=plan.rows, dtype=np.uint8))
    task = AnnTask(Shard(0, examples, examples))
    settings = Training(epochs=1, batch_size=batch_size, learning_rate=LEARNING_RATE)
    task_plan = PrivacyPlan(delta=1e-5, whole=1.0, cases=1, rounds=1, **plan._asdict())
    account = SimpleNamespace(plan=task_plan, rng=SecureRandom())
    loop = DpSgdLoop(task, Network(task, seed=0), settings, 1, account)
    return lambda: list(loop.run())


def prepare_script(name, plan):
    model = MODELS[name]().train()
    optimizer = make_optimizer(model)
    dataset = make_dataset(name)
    rng = SecureRandom()

    def draw_batch():
        return rng.poisson_sample(len(dataset), plan.rate).tolist()

    def run_epoch():
        reader = UnitReader(lambda index: [dataset[index]])
        outcome = train_epoch(model, optimizer, draw_batch, reader, nn.CrossEntropyLoss(), plan=plan)
        if outcome.omitted:
            raise RuntimeError("a sample has failed") from outcome.first_error

    return run_epoch


@functools.lru_cache(maxsize=1 + len(OPACUS_MODES))
def prepare(name, batch_size, mode):
    """Return a function that runs an epoch, and the epoch's steps. ``mode`` is Opacus's, or None."""
    steps = -(-ROWS[name] // batch_size)
    if mode:
        return prepare_opacus(name, batch_size, mode), steps

    plan = EpochPlan(steps=steps, rate=1 / steps, rows=ROWS[name], noise=NOISE)  # as Opacus derives it
    if name == "mlp":
        return prepare_task(plan, batch_size), steps
    return prepare_script(name, plan), steps


def serve():
    """Answer each line, which has the arguments of ``prepare``, with the milliseconds of a step."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Secure RNG turned off|Full backward hook")
    for line in sys.stdin:
        run_epoch, steps = prepare(*json.loads(line))
        gc.freeze()  # otherwise a full collection of the libraries' objects hits one contender
        start = time.process_time()
        run_epoch()
        print(1000 * (time.process_time() - start) / steps, flush=True)


def start_worker(release):
    return subprocess.Popen(
        [release.python, "-P", "-m", "bench.private_epoch", "--serve"],
        env=os.environ | {"PYTHONPATH": release.python_path},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def measure(workers, name, batch_size, repeats):
    contenders = {mode: (workers["current"], mode) for mode in OPACUS_MODES}
    contenders |= {release: (worker, None) for release, worker in workers.items()}
    times = {contender: [] for contender in contenders}
    for _ in range(1 + repeats):
        for contender, (worker, mode) in contenders.items():
            print(json.dumps([name, batch_size, mode]), file=worker.stdin, flush=True)
            answer = worker.stdout.readline()
            if not answer:
                sys.exit(f"{contender} has failed for {name}")
            times[contender].append(float(answer))

    medians = {contender: statistics.median(each[1:]) for contender, each in times.items()}
    fastest = min(medians[mode] for mode in OPACUS_MODES)
    return {contender: {"ms": round(ms, 1), "ratio": round(ms / fastest, 2)} for contender, ms in medians.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--batch-sizes", nargs="+", type=at_least(1), default=[64, 256])
    parser.add_argument("--repeats", type=at_least(1), default=3)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        serve()
        return

    results = {}
    with contextlib.ExitStack() as stack:
        releases = select_releases(arguments.baseline)
        workers = {name: stack.enter_context(start_worker(release)) for name, release in releases.items()}
        for name in arguments.models:
            for batch_size in arguments.batch_sizes:
                results[f"{name} {batch_size}"] = measure(workers, name, batch_size, arguments.repeats)
    print(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
