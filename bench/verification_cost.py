"""Measures the CPU time that the checks of ``federate`` add to a round of ResNet-18.

    python -m bench.verification_cost [--repeats 9]

A round validates on 256 random images of 32 by 32 pixels, and trains on 1,024, in batches of 32. The checks would
vanish in its noise, so rounds with the same steps and batches of two images take turns with and without them, in one
process with one thread.

Prints JSON: the CPU time of a round, the median difference, and that as a percentage of the round.
"""

import argparse
import contextlib
import json
import statistics
import time

import torch
from torch.nn.functional import cross_entropy
from torchvision.models import resnet18

from appliance.site.pytorch.evaluated_weights import EvaluatedWeights
from appliance.site.pytorch.gradient_scalers import GradientScalers
from appliance.site.pytorch.optimizer_state import PendingGradients
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.pytorch.starting_weights import StartingWeights
from appliance.site.pytorch.state_checks import StateChecks
from appliance.site.pytorch.step_watch import StepWatch
from appliance.site.pytorch.weight_history import WeightHistory
from bench.arguments import at_least

STEPS = 32
VALIDATION_BATCHES = 8
BATCH_SIZE = 32


class Script:
    def __init__(self):
        self.model = resnet18(num_classes=10)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3, momentum=0.9)
        self.module = ScriptModule(self.model)
        self.initial = {name: tensor.clone() for name, tensor in self.model.state_dict().items()}

        keep = [self.optimizer]
        self.state_checks = StateChecks(self.module)
        self.history = WeightHistory(self.module)
        self.start = StartingWeights(self.module, keep, None)
        self.steps = StepWatch(self.model, PendingGradients(self.module.parameters()), GradientScalers(keep))

    def time_round(self, batch_size, *, is_checked):
        self.model.load_state_dict(self.initial)  # like a global model, it differs from the site's own
        images = torch.randn(batch_size, 3, 32, 32)
        labels = torch.randint(10, (batch_size,))

        start = time.process_time()
        with self.checking_evaluation() if is_checked else contextlib.nullcontext():
            self.validate(images)
        with self.checking_training() if is_checked else contextlib.nullcontext():
            self.train(images, labels)
        return time.process_time() - start

    @torch.no_grad()
    def validate(self, images):
        with self.module.evaluating():
            for _ in range(VALIDATION_BATCHES):
                self.model(images)

    def train(self, images, labels):
        for _ in range(STEPS):
            self.optimizer.zero_grad()
            cross_entropy(self.model(images), labels).backward()
            self.optimizer.step()

    @contextlib.contextmanager
    def checking_evaluation(self):
        self.start.begin_round()
        weights = EvaluatedWeights(self.module, [self.optimizer], self.history, is_thorough=False)
        with self.state_checks.evaluating(None), weights.watching():
            yield
        weights.verify()

    @contextlib.contextmanager
    def checking_training(self):
        self.state_checks.before_training()
        with self.steps.watching(), self.start.watching():
            yield
            self.start.verify(is_after_step=False)
        self.history.remember_trained()
        self.state_checks.after_training()
        if failure := self.steps.find_failure():
            raise failure


def measure(repeats):
    script = Script()
    script.time_round(2, is_checked=True)

    differences = []
    for _ in range(repeats):
        differences.append(script.time_round(2, is_checked=True) - script.time_round(2, is_checked=False))
    checks_s = statistics.median(differences)
    round_s = script.time_round(BATCH_SIZE, is_checked=False)
    figures = {"round_s": round_s, "checks_s": checks_s, "percent": 100 * checks_s / round_s}
    return {"resnet18": {name: round(value, 3) for name, value in figures.items()}}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=at_least(1), default=9)
    arguments = parser.parse_args()

    torch.set_num_threads(1)
    print(json.dumps(measure(arguments.repeats), indent=2))


if __name__ == "__main__":
    main()
