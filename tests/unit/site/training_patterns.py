"""Small ways to train and to validate, which ``federate`` must get right or stop. It also runs as a site's script:

python training_patterns.py PATTERN    with the site's number in the file P2PFL_DATA/site
"""

import copy
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune
from torch.nn.utils.fusion import fuse_linear_bn_eval
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

ROUNDS = 4
SAMPLES = (96, 160)
OTHER_MODEL = "other-model-evaluated"
OVERWRITTEN = "global-model-overwritten"
NO_STEP = "no-step"
UNSHARED = "unshared-state"

PATTERNS = {}


class Plain:
    """A subclass with a ``cause`` is faulty. Each of the two sites has mostly its own two of four classes."""

    cause = None
    needs_trial = False
    """Whether only ``simulate`` and ``check`` can find the fault."""
    rounds_to_show = 1
    after_load = None
    batch_size = 16
    dtype = torch.float32

    def __init_subclass__(cls):
        PATTERNS[cls.__name__] = cls

    def __init__(self, site):
        centers = torch.randn(4, 12, generator=torch.Generator().manual_seed(9))
        generator = torch.Generator().manual_seed(site)
        self.labels = torch.randint(2, (SAMPLES[site],), generator=generator) + 2 * site
        self.labels[::8] = torch.randint(4, self.labels[::8].shape, generator=generator)
        self.features = (centers[self.labels] + torch.randn(SAMPLES[site], 12, generator=generator)).to(self.dtype)

        torch.manual_seed(0)
        self.model = self.build().to(self.dtype)
        self.keep = []
        self.optimizer = self.create_optimizer()
        self.keep.append(self.optimizer)

    def build(self):
        return nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 4))

    def create_optimizer(self):
        return torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)

    def train(self, epoch):
        for batch in torch.arange(len(self.labels)).split(self.batch_size):
            self.model.zero_grad()
            self.loss(self.model, batch).backward()
            self.step()

    def step(self):
        self.optimizer.step()

    def loss(self, network, batch=slice(None)):
        return functional.cross_entropy(network(self.features[batch]).float(), self.labels[batch])

    @torch.no_grad()
    def evaluate(self):
        return {"loss": self.validate().item()}

    def validate(self):
        return self.loss(self.model)

    def run_with(self, weights):
        """Return the loss of the bare weights, with which no module runs."""
        first, first_bias, second, second_bias = weights
        return self.loss(lambda rows: torch.tanh(rows @ first.T + first_bias) @ second.T + second_bias)

    def join(self, **arguments):
        from p2pfl_node import federate  # noqa: PLC0415 - the reference does without it

        sizes = {"train_samples": len(self.labels), "val_samples": len(self.labels)}
        loop = federate(
            self.model, self.evaluate, **sizes, keep=self.keep, epochs=ROUNDS, after_load=self.after_load, **arguments
        )
        for epoch in loop:
            self.train(epoch)


PATTERNS["Plain"] = Plain


def assign(targets, sources):
    for target, source in zip(targets, sources, strict=True):
        target.data.copy_(source.data)


# What evaluate measures


class FreshCopy(Plain):
    def validate(self):
        network = self.build()
        network.load_state_dict(self.model.state_dict())
        return self.loss(network)


class HalfPrecisionCopy(Plain):
    def validate(self):
        return self.loss(copy.deepcopy(self.model).bfloat16().float())


class FusedCopy(Plain):
    def build(self):
        return nn.Sequential(nn.Linear(12, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 4))

    def validate(self):
        first, norm, *others = copy.deepcopy(self.model)
        return self.loss(nn.Sequential(fuse_linear_bn_eval(first, norm), *others))


class BinarizedForValidation(Plain):
    def validate(self):
        weights = copy.deepcopy(list(self.model.parameters()))
        assign(self.model.parameters(), [each.sign() for each in weights])
        loss = self.loss(self.model)
        assign(self.model.parameters(), weights)
        return loss


class QuantizedCopy(Plain):
    def validate(self):
        network = copy.deepcopy(self.model)
        assign(network.parameters(), [(each * 100).round() / 100 for each in network.parameters()])
        return self.loss(network)


class PrunedCopy(Plain):
    def validate(self):
        network = copy.deepcopy(self.model)
        assign(network.parameters(), [each * (each.abs() > each.abs().median()) for each in network.parameters()])
        return self.loss(network)


class MergedWithPretrained(Plain):
    def create_optimizer(self):
        self.pretrained = copy.deepcopy(self.model)
        return super().create_optimizer()

    def validate(self):
        network = copy.deepcopy(self.model)
        for merged, pretrained in zip(network.parameters(), self.pretrained.parameters(), strict=True):
            merged.lerp_(pretrained, 0.5)
        return self.loss(network)


class AverageInBuffers(Plain):
    def build(self):
        model = super().build()
        for index, parameter in enumerate(model.parameters()):
            model.register_buffer(f"average{index}", parameter.detach().clone())
        return model

    def step(self):
        super().step()
        for average, parameter in zip(self.model.buffers(), self.model.parameters(), strict=True):
            average.lerp_(parameter.data, 0.2)

    def validate(self):
        weights = copy.deepcopy(list(self.model.parameters()))
        assign(self.model.parameters(), self.model.buffers())
        loss = self.loss(self.model)
        assign(self.model.parameters(), weights)
        return loss


class NormalizedForValidation(Plain):
    def validate(self):
        self.model[0].weight.copy_(functional.normalize(self.model[0].weight))
        return self.loss(self.model)


class CosineOfBareParameters(Plain):
    """Its loss does not depend on the weights' scale, nor on their common sign."""

    def validate(self):
        product = self.model[2].weight @ self.model[0].weight
        return self.loss(lambda rows: rows @ functional.normalize(product).T)


class Compiled(Plain):
    def create_optimizer(self):
        self.compiled = torch.compile(self.model, backend="eager", fullgraph=True)
        return super().create_optimizer()

    def validate(self):
        return self.loss(self.compiled)


class BareParameters(Plain):
    def validate(self):
        return self.run_with(self.model.parameters())


class Teacher(Plain):
    def create_optimizer(self):
        self.teacher = self.build()
        return super().create_optimizer()

    def validate(self):
        expected = self.teacher(self.features)
        return functional.mse_loss(self.model(self.features), expected)


class UnusedAverage(Plain):
    def create_optimizer(self):
        self.average = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        self.keep.append(self.average)
        return super().create_optimizer()

    def step(self):
        super().step()
        self.average.update_parameters(self.model)


class SharedAverage(Plain):
    def build(self):
        network = super().build()
        average = AveragedModel(network, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        return nn.ModuleDict({"network": network, "average": average})

    def loss(self, network, batch=slice(None)):
        return super().loss(network["network" if torch.is_grad_enabled() else "average"], batch)

    def step(self):
        super().step()
        self.model["average"].update_parameters(self.model["network"])


class ValidatedAverage(UnusedAverage):
    cause = OTHER_MODEL

    def validate(self):
        return self.loss(self.average)


class AverageOfTheHead(Plain):
    cause = OTHER_MODEL

    def create_optimizer(self):
        self.average = AveragedModel(self.model[2], multi_avg_fn=get_ema_multi_avg_fn(0.8))
        self.keep.append(self.average)
        return super().create_optimizer()

    def step(self):
        super().step()
        self.average.update_parameters(self.model[2])

    def validate(self):
        return self.loss(lambda rows: self.average(self.model[1](self.model[0](rows))))


class AverageWithFewTrainedWeights(ValidatedAverage):
    def create_optimizer(self):
        super().create_optimizer()
        return torch.optim.SGD(self.model[2].parameters(), lr=0.1)


class AverageBesideCompiledTraining(ValidatedAverage):
    def create_optimizer(self):
        optimizer = super().create_optimizer()
        self.keep.clear()
        torch.compile(self.model, backend="eager")
        return optimizer


class SwappedAverage(UnusedAverage):
    cause = OTHER_MODEL

    def validate(self):
        weights = copy.deepcopy(list(self.model.parameters()))
        assign(self.model.parameters(), self.average.parameters())
        loss = self.loss(self.model)
        assign(self.model.parameters(), weights)
        return loss


class FunctionalAverage(UnusedAverage):
    cause = OTHER_MODEL

    def validate(self):
        weights = dict(self.average.module.named_parameters())
        return self.loss(lambda rows: torch.func.functional_call(self.model, weights, rows))


class CopyFromBeforeTheLoop(Plain):
    cause = OTHER_MODEL

    def create_optimizer(self):
        self.copy = copy.deepcopy(self.model)
        return super().create_optimizer()

    def validate(self):
        return self.loss(self.copy)


class BareAverage(UnusedAverage):
    cause = OTHER_MODEL
    needs_trial = True

    def validate(self):
        return self.run_with(self.average.parameters())


class AverageAfterTheModel(UnusedAverage):
    cause = OTHER_MODEL
    needs_trial = True

    def validate(self):
        self.loss(self.model)
        return self.loss(self.average)


class ValidatedInTheBody(Plain):
    cause = OTHER_MODEL
    needs_trial = True
    latest = torch.tensor(9.0)

    def train(self, epoch):
        super().train(epoch)
        self.latest = self.loss(self.model)

    def validate(self):
        return self.latest


# Where training begins


class SolvedInOneStep(Plain):
    """Each round's only step lands on the site's previous weights, without any copy of them."""

    def create_optimizer(self):
        return torch.optim.LBFGS(self.model.parameters(), max_iter=30, line_search_fn="strong_wolfe")

    def build(self):
        return nn.Linear(12, 4)

    def train(self, epoch):
        def closure():
            self.model.zero_grad()
            loss = self.loss(self.model) + sum(each.square().sum() for each in self.model.parameters())
            loss.backward()
            return loss

        self.optimizer.state.clear()
        self.optimizer.step(closure)


class AveragingOptimizer(Plain):
    def create_optimizer(self):
        return torch.optim.ASGD(self.model.parameters(), lr=0.1, t0=2)


class StepsByHand(Plain):
    def step(self):
        for parameter in self.model.parameters():
            parameter.data -= 0.1 * parameter.grad


class WarmUpFromZero(Plain):
    def train(self, epoch):
        self.optimizer.param_groups[0]["lr"] = 0.05 * epoch
        super().train(epoch)


class ClippedWeights(Plain):
    def step(self):
        super().step()
        for parameter in self.model.parameters():
            parameter.data.clamp_(-0.2, 0.2)


class PrototypesAfterEachEpoch(Plain):
    def train(self, epoch):
        super().train(epoch)
        hidden = self.model[:2](self.features).detach()
        self.model[2].weight.data.copy_(functional.one_hot(self.labels, 4).float().T @ hidden / len(hidden))


class Reptile(Plain):
    def train(self, epoch):
        for batch in torch.arange(len(self.labels)).split(32):
            network = copy.deepcopy(self.model)
            self.loss(network, batch).backward()
            torch.optim.SGD(network.parameters(), lr=0.1).step()
            for parameter, adapted in zip(self.model.parameters(), network.parameters(), strict=True):
                parameter.data.lerp_(adapted.data, 0.5)


class WorkingCopy(Plain):
    cause = OVERWRITTEN

    def create_optimizer(self):
        self.copy = copy.deepcopy(self.model)
        return torch.optim.SGD(self.copy.parameters(), lr=0.01)

    def train(self, epoch):
        for row in list(range(len(self.labels))) * 2:
            self.copy.zero_grad()
            self.loss(self.copy, [row]).backward()
            self.step()
        self.model.load_state_dict(self.copy.state_dict())


class OnlyTheAverageIsShared(WorkingCopy):
    def train(self, epoch):
        for batch in torch.arange(len(self.labels)).split(self.batch_size):
            self.copy.zero_grad()
            self.loss(self.copy, batch).backward()
            self.step()
            for average, parameter in zip(self.model.parameters(), self.copy.parameters(), strict=True):
                average.data.lerp_(parameter.data, 0.05)


class MasterWeights(Plain):
    cause = OVERWRITTEN
    dtype = torch.bfloat16

    def create_optimizer(self):
        self.masters = [each.detach().float().requires_grad_() for each in self.model.parameters()]
        return torch.optim.Adam(self.masters, lr=0.02)

    def step(self):
        for master, parameter in zip(self.masters, self.model.parameters(), strict=True):
            master.grad = parameter.grad.float()
        self.optimizer.step()
        assign(self.model.parameters(), self.masters)


class MasterWeightsWithOneStep(MasterWeights):
    batch_size = max(SAMPLES)


class RefreshedMasterWeights(MasterWeights):
    cause = None

    def after_load(self):
        assign(self.masters, self.model.parameters())


class RefreshedInTheWrongDirection(MasterWeights):
    def after_load(self):
        assign(self.model.parameters(), self.masters)


class FlatMasterWeights(Plain):
    cause = OVERWRITTEN

    def create_optimizer(self):
        self.flat = nn.utils.parameters_to_vector(self.model.parameters()).detach().requires_grad_()
        return torch.optim.Adam([self.flat], lr=0.02)

    def step(self):
        self.flat.grad = torch.cat([each.grad.flatten() for each in self.model.parameters()])
        self.optimizer.step()
        nn.utils.vector_to_parameters(self.flat.detach().clone(), self.model.parameters())


class CopyingOptimizer(torch.optim.Optimizer):
    """Steps a copy in its state, and moves the weights by ``share`` towards that copy."""

    def __init__(self, parameters, share):
        super().__init__(parameters, {"share": share})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                own = self.state[parameter].setdefault("own", parameter.clone())
                own -= 0.1 * parameter.grad
                parameter.sub_(0.1 * parameter.grad)
                parameter.lerp_(own, group["share"])


class CopyInTheOptimizer(Plain):
    cause = OVERWRITTEN

    def create_optimizer(self):
        return CopyingOptimizer(self.model.parameters(), share=1.0)


class GradualReturn(Plain):
    cause = OVERWRITTEN

    def create_optimizer(self):
        return CopyingOptimizer(self.model.parameters(), share=0.05)


class Lookahead(Plain):
    cause = OVERWRITTEN
    batch_size = 4

    def create_optimizer(self):
        self.slow = {"weights": [each.detach().clone() for each in self.model.parameters()], "steps": 0}
        self.keep.append(self.slow)
        return torch.optim.SGD(self.model.parameters(), lr=0.05)

    def step(self):
        super().step()
        self.slow["steps"] += 1
        if self.slow["steps"] % 4 == 0:
            for slow, fast in zip(self.slow["weights"], self.model.parameters(), strict=True):
                slow.lerp_(fast.data, 0.5)
            assign(self.model.parameters(), self.slow["weights"])


class RefreshedLookahead(Lookahead):
    cause = None

    def after_load(self):
        assign(self.slow["weights"], self.model.parameters())


class OwnCheckpointInEachEpoch(Plain):
    cause = OVERWRITTEN
    checkpoint = None

    def train(self, epoch):
        if self.checkpoint:
            self.model.load_state_dict(self.checkpoint)
        super().train(epoch)
        self.checkpoint = copy.deepcopy(self.model.state_dict())


class OwnCheckpointWithOneStep(OwnCheckpointInEachEpoch):
    batch_size = max(SAMPLES)


# Whether training takes place


class AccumulatedGradients(Plain):
    """The first site's first round has no step."""

    def create_optimizer(self):
        self.count = {"batches": 0}
        self.keep.append(self.count)
        return super().create_optimizer()

    def train(self, epoch):
        for batch in torch.arange(len(self.labels)).split(self.batch_size):
            self.loss(self.model, batch).backward()
            self.count["batches"] += 1
            if self.count["batches"] % 8 == 0:
                self.optimizer.step()
                self.optimizer.zero_grad()


class Converged(Plain):
    dtype = torch.bfloat16

    def create_optimizer(self):
        return torch.optim.SGD(self.model.parameters(), lr=1e-9)


class SkippedSteps(Plain):
    cause = NO_STEP

    def train(self, epoch):
        scaler = torch.amp.GradScaler("cpu")
        for batch in torch.arange(len(self.labels)).split(self.batch_size):
            self.model.zero_grad()
            scaler.scale(self.loss(self.model, batch) * torch.inf).backward()
            scaler.step(self.optimizer)
            scaler.update()


class LessThanOneBatch(Plain):
    cause = NO_STEP

    def train(self, epoch):
        for batch in torch.utils.data.DataLoader(range(len(self.labels)), batch_size=128, drop_last=True):
            self.loss(self.model, batch).backward()
            self.step()


# What else training changes


class Rotation(nn.Module):
    """Has a table that grows with its input, as rotary embeddings do."""

    def __init__(self):
        super().__init__()
        self.register_buffer("table", torch.ones(0, 1), persistent=False)

    def forward(self, rows):
        if len(rows) > len(self.table):
            self.table = torch.arange(len(rows)).div(99).cos()[:, None]
        return rows * self.table[: len(rows)]


class Cache(Plain):
    def build(self):
        return nn.Sequential(Rotation(), *super().build())


class AnnealedTemperature(Plain):
    def build(self):
        model = super().build()
        model.register_buffer("temperature", torch.tensor(1.0), persistent=False)
        return model

    def train(self, epoch):
        self.model.temperature.fill_(0.9 ** (epoch + 1))
        super().train(epoch)

    def loss(self, network, batch=slice(None)):
        return super().loss(lambda rows: network(rows) / network.temperature, batch)


class LearnedCenter(Plain):
    cause = UNSHARED
    rounds_to_show = 2

    def build(self):
        model = super().build()
        model.register_buffer("center", torch.zeros(12), persistent=False)
        return model

    def step(self):
        super().step()
        self.model.center.lerp_(self.features.mean(0), 0.1)

    def loss(self, network, batch=slice(None)):
        return super().loss(lambda rows: network(rows - network.center), batch)


class BufferThatOnlyEvaluateSets(Plain):
    cause = UNSHARED

    def build(self):
        model = super().build()
        model.register_buffer("center", torch.zeros(12))
        return model

    def validate(self):
        self.model.center.copy_(self.features.mean(0))
        return self.loss(lambda rows: self.model(rows - self.model.center))


class Generated(Plain):
    """Validates without a call of the model itself, as ``generate`` does."""

    def validate(self):
        return self.loss(lambda rows: self.model[2](self.model[1](self.model[0](rows))))


class LowestLoss(Plain):
    cause = UNSHARED

    def build(self):
        model = super().build()
        model.register_buffer("lowest", torch.tensor(torch.inf))
        return model

    def step(self):
        super().step()
        self.model.lowest.clamp_(max=self.loss(self.model).item())


class Centering(nn.Module):
    center = 0.0

    def forward(self, rows):
        if self.training:
            self.center = 0.9 * self.center + 0.1 * rows.mean().item()
        return rows - self.center

    def get_extra_state(self):
        return {"center": self.center}

    def set_extra_state(self, state):
        self.center = state["center"]


class ExtraState(Plain):
    cause = UNSHARED

    def build(self):
        return nn.Sequential(Centering(), *super().build())


class OwnMask(Plain):
    cause = "averaged-mask"

    def build(self):
        model = super().build()
        prune.identity(model[0], "weight")
        return model

    def train(self, epoch):
        super().train(epoch)
        prune.l1_unstructured(self.model[0], "weight", 0.3)


if __name__ == "__main__":
    PATTERNS[sys.argv[1]](int(Path(os.environ["P2PFL_DATA"], "site").read_text())).join()
