"""Ten ways to train on a GPU, each a few lines around one small network. The tests import them.

``verify-on-gpu`` runs this file as a study's script, with a recipe's name as its argument. So it imports nothing from
the tests, and a further library only in the recipe that needs it.
"""

import os
import sys
from importlib import import_module

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from p2pfl_node import federate

WIDTH = 64
"""bitsandbytes keeps 8-bit state only for a tensor with at least 4,096 values."""
SAMPLES = 32


class Recipe:
    """Plain Adam, of which each subclass changes a part."""

    dtype = torch.float32
    after_load = None

    def __init__(self, device):
        torch.manual_seed(0)
        self.device = torch.device(device)
        self.inputs = torch.randn(SAMPLES, WIDTH).to(self.device, self.dtype)
        self.targets = torch.randn(SAMPLES, 1).to(self.device)
        self.model = self.build_model()
        self.optimizer = self.build_optimizer()
        self.keep = [self.optimizer]

    def build_model(self):
        return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1)).to(self.device, self.dtype)

    def build_optimizer(self):
        return torch.optim.Adam(self.trained(), lr=0.01)

    def trained(self):
        return [parameter for parameter in self.model.parameters() if parameter.requires_grad]

    def loss(self, rows, network=None):
        outputs = (network or self.model)(self.inputs[rows])
        return (outputs.float() - self.targets[rows]).square().mean()

    @torch.no_grad()
    def evaluate(self):
        return {"loss": self.loss(slice(None)).item()}

    def step(self, rows):
        self.optimizer.zero_grad()
        self.loss(rows).backward()
        self.optimizer.step()

    def train_epoch(self):
        self.model.train()
        for start in range(0, SAMPLES, 8):
            self.step(slice(start, start + 8))

    def federate(self, epochs, **arguments):
        sizes = {"train_samples": SAMPLES, "val_samples": SAMPLES}
        return federate(
            self.model, self.evaluate, **sizes, keep=self.keep, after_load=self.after_load, epochs=epochs, **arguments
        )

    def shared(self):
        """Return a copy of the trained parameters."""
        parameters = self.model.named_parameters()
        return {name: each.detach().cpu().clone() for name, each in parameters if each.requires_grad}

    def load(self, weights):
        """Do by hand what ``federate`` does with a global model."""
        with torch.no_grad():
            for name, values in weights.items():
                self.model.get_parameter(name).copy_(values)
        if self.after_load:
            self.after_load()

    def outcome(self):
        """Return all that a restart must not change."""
        return self.shared()


class MixedPrecision(Recipe):
    def __init__(self, device):
        super().__init__(device)
        self.scaler = torch.amp.GradScaler(self.device.type, init_scale=4.0, growth_interval=3)
        self.keep.append(self.scaler)

    def step(self, rows):
        self.optimizer.zero_grad()
        with torch.autocast(self.device.type, torch.float16):
            loss = self.loss(rows)
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def outcome(self):
        return {**self.shared(), "scale": self.scaler.get_scale()}


class FusedAdam(Recipe):
    def build_optimizer(self):
        return torch.optim.Adam(self.trained(), lr=0.01, fused=True)


class EightBitAdam(Recipe):
    def build_optimizer(self):
        return import_module("bitsandbytes").optim.Adam8bit(self.trained(), lr=0.01)


class QLora(Recipe):
    def build_model(self):
        base = nn.Sequential(self.build_frozen_layer(), nn.Tanh(), nn.Linear(WIDTH, 1)).to(self.device)
        self.mark_quantized(base)
        peft = import_module("peft")
        return peft.get_peft_model(base, peft.LoraConfig(r=4, target_modules=["0"], modules_to_save=["2"]))

    def build_frozen_layer(self):
        layer = import_module("bitsandbytes").nn.Linear4bit(WIDTH, WIDTH, quant_type="nf4", compute_dtype=self.dtype)
        layer.support_avx512bf16_for_cpu = False  # that kernel rounds the scales at each evaluation
        return layer

    def mark_quantized(self, base):
        base.is_loaded_in_4bit = True  # as transformers tells PEFT


class Int8(QLora):
    def build_frozen_layer(self):
        return import_module("bitsandbytes").nn.Linear8bitLt(WIDTH, WIDTH, has_fp16_weights=False)

    def mark_quantized(self, base):
        base.is_loaded_in_8bit = True


class TorchAo(Recipe):
    """A frozen layer in int8, between two that are trained."""

    def build_model(self):
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), super().build_model()).to(self.device)
        frozen = model[1][0].requires_grad_(False)
        quantization = import_module("torchao.quantization")
        quantization.quantize_(frozen, quantization.Int8WeightOnlyConfig())
        return model


class MasterWeights(Recipe):
    dtype = torch.bfloat16

    def build_optimizer(self):
        self.masters = [parameter.detach().float().requires_grad_() for parameter in self.trained()]
        return torch.optim.Adam(self.masters, lr=0.01)

    @torch.no_grad()
    def after_load(self):
        for master, parameter in zip(self.masters, self.trained(), strict=True):
            master.copy_(parameter)

    def step(self, rows):
        self.model.zero_grad()
        self.loss(rows).backward()
        for master, parameter in zip(self.masters, self.trained(), strict=True):
            master.grad = parameter.grad.float()
        self.optimizer.step()
        with torch.no_grad():
            for master, parameter in zip(self.masters, self.trained(), strict=True):
                parameter.copy_(master)


class SharedAverage(Recipe):
    """A moving average inside the shared model, which is validated and exported."""

    def build_model(self):
        network = super().build_model()
        average = AveragedModel(network, self.device, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        return nn.ModuleDict({"network": network, "average": average})

    def trained(self):
        return list(self.model.network.parameters())

    def loss(self, rows, network=None):
        return super().loss(rows, network or self.model.network)

    @torch.no_grad()
    def evaluate(self):
        return {"loss": self.loss(slice(None), self.model.average).item()}

    def step(self, rows):
        super().step(rows)
        self.model.average.update_parameters(self.model.network)


class KeptAverage(Recipe):
    """A moving average in a dictionary that training fills. It stays at the site, and is not validated."""

    def __init__(self, device):
        super().__init__(device)
        self.average = {}
        self.keep.append(self.average)

    def step(self, rows):
        super().step(rows)
        for name, parameter in self.model.named_parameters():
            values = parameter.detach()
            self.average[name] = self.average.get(name, values).lerp(values, 0.2)

    def outcome(self):
        return {"model": self.shared(), "average": {name: values.cpu() for name, values in self.average.items()}}


class DeepSpeed(Recipe):
    """ZeRO's stage 2 in one process. The engine's own state needs pickle, so the inner optimizer is kept."""

    dtype = torch.bfloat16

    def __init__(self, device):
        super().__init__(device)
        deepspeed = import_module("deepspeed")
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled
        if not torch.distributed.is_initialized():
            os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", GLOO_SOCKET_IFNAME="lo")
            backend = "nccl" if self.device.type == "cuda" else "gloo"
            torch.distributed.init_process_group(backend, store=torch.distributed.HashStore(), rank=0, world_size=1)

        config = {"train_batch_size": 8, "bf16": {"enabled": True}, "zero_optimization": {"stage": 2}}
        self.engine, *_ = deepspeed.initialize(model=self.model, optimizer=self.optimizer, config=config)

    def after_load(self):
        self.engine.optimizer.refresh_fp32_params()

    def step(self, rows):
        self.engine.backward(self.loss(rows, self.engine))
        self.engine.step()


RECIPES = {
    "amp": MixedPrecision,
    "fused-adam": FusedAdam,
    "8-bit-adam": EightBitAdam,
    "qlora": QLora,
    "int8": Int8,
    "torchao": TorchAo,
    "master-weights": MasterWeights,
    "shared-average": SharedAverage,
    "kept-average": KeptAverage,
    "deepspeed": DeepSpeed,
}


def main():
    """Train two rounds, between which ``check`` restarts the script. A twin outside the loop gives the reference."""
    kind = RECIPES[sys.argv[1]]
    device = "cuda" if torch.cuda.is_available() else "cpu"
    twin = kind(device)
    twin.train_epoch()

    recipe = kind(device)
    has_restarted = True
    for epoch in recipe.federate(epochs=2):
        global_model = recipe.shared()
        recipe.train_epoch()
        if epoch == 0:
            has_restarted = False
        elif has_restarted:
            twin.load(global_model)
            twin.train_epoch()
            torch.testing.assert_close(recipe.outcome(), twin.outcome())  # a GPU's sums may differ in their order
            print(f"Verified on {device}: the restarted script has trained the model of an uninterrupted one.")


if __name__ == "__main__":
    main()
