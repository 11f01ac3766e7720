"""What ``test_architectures.py`` shares with other tests."""

import math
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations
from torch.nn.utils.rnn import pack_sequence, pad_sequence

from appliance.protocol.settings import Training
from appliance.trainer.task import Samples, Stored, Task
from appliance.trainer.vision import declare_operators

COUNT, VOCABULARY = 12, 20


class ZooTask(Task):
    name = "zoo"

    def __init__(self, make, data, classes=3, batch_size=4, **hooks):
        super().__init__(data, data)
        self.classes, self._make, self.settings = classes, make, Training(epochs=1, batch_size=batch_size)
        self.__dict__.update(hooks)

    def network(self):
        return self._make()


def labels():
    return torch.arange(COUNT) % 3


def floats(*shape, targets=None, dtype=torch.float32):
    return Samples(torch.randn(COUNT, *shape).to(dtype), labels() if targets is None else targets)


def tokens():
    return torch.randint(1, VOCABULARY, (COUNT, 6))


def masks(*shape):
    """Return segmentation masks with void pixels; the first eight have nothing else."""
    targets = torch.randint(3, (COUNT, *shape), dtype=torch.uint8)
    targets[:8], targets[:, 0] = 255, 255
    return targets


def texts(pad=True):
    def collate(samples):
        sequences, targets = zip(*samples, strict=True)
        if not pad:
            return pack_sequence(sequences, enforce_sorted=False), list(targets)
        ids = pad_sequence(sequences, batch_first=True)
        return {"input_ids": ids, "attention_mask": ids != 0}, torch.tensor(targets)

    return Stored([(torch.randint(1, VOCABULARY, (3 + i % 5,)), i % 3) for i in range(COUNT)], collate_fn=collate)


def scans(sides):
    return Stored([(torch.randn(1, side, side), torch.ones(1, side, side)) for side in sides * (COUNT // len(sides))])


def pixel_loss(outputs, targets):
    return functional.binary_cross_entropy_with_logits(outputs, targets)


class Recurrent(nn.Module):
    def __init__(self, cell):
        super().__init__()
        self.embedding, self.head = nn.Embedding(VOCABULARY, 4), nn.Linear(8, 3)
        self.cell = cell(4, 8, 2, batch_first=True, dropout=0.1)

    def forward(self, ids):
        is_packed = isinstance(ids, tuple)
        _, state = self.cell(ids._replace(data=self.embedding(ids.data)) if is_packed else self.embedding(ids))
        return self.head((state[0] if isinstance(state, tuple) else state)[-1]), state


class Translator(nn.Module):
    """Has two inputs, tied weights, a mask with -inf, and the class as the last dimension."""

    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(VOCABULARY, 8), nn.Linear(8, VOCABULARY)
        self.head.weight = self.embedding.weight
        self.body = nn.Transformer(8, 2, 1, 1, 16, batch_first=True)
        self.mask = nn.Buffer(nn.Transformer.generate_square_subsequent_mask(6))

    def forward(self, source, target):
        return self.head(
            self.body(self.embedding(source), self.embedding(target), tgt_mask=self.mask, tgt_is_causal=True)
        )


class Buffers(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.flags, self.order = nn.Buffer(torch.tensor([True, True, False])), nn.Buffer(torch.tensor([2, 0, 1]))
        self.phase, self.empty = nn.Buffer(torch.tensor([1j, 1, -1])), nn.Buffer(torch.empty(0, 3))
        self.scale, self.floor = nn.Buffer(torch.tensor(2.0)), nn.Buffer(torch.tensor(-math.inf))
        self.lowest = nn.Buffer(torch.tensor(torch.finfo(torch.float64).min, dtype=torch.float64))

    def forward(self, inputs):
        return (super().forward(inputs)[:, self.order] * self.flags * self.phase.abs() * self.scale).maximum(self.floor)


class Graph(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.adjacency = nn.Buffer(torch.eye(4).to_sparse())

    def forward(self, inputs):
        return super().forward(torch.sparse.mm(self.adjacency, inputs.T).T)


def bag():
    return nn.Sequential(nn.EmbeddingBag(VOCABULARY, 3, sparse=True))


def sparse_adam(parameters, settings):
    return torch.optim.SparseAdam(parameters, settings.learning_rate)


def unet3d():
    return nn.Sequential(
        nn.Conv3d(1, 4, 3, padding=1), nn.InstanceNorm3d(4, track_running_stats=True), nn.Conv3d(4, 3, 1)
    )


def masked_mean(outputs, targets):
    losses = functional.cross_entropy(outputs, targets.long(), ignore_index=255, reduction="none")
    return losses.sum() / (targets != 255).sum()


def lazy():
    return nn.Sequential(nn.LazyConv1d(4, 3), nn.LazyBatchNorm1d(), nn.Flatten(), nn.LazyLinear(3))


def normalized():
    return nn.Sequential(parametrizations.spectral_norm(nn.Linear(4, 8)), parametrizations.weight_norm(nn.Linear(8, 3)))


def linear(dtype=torch.float32):
    return partial(nn.Linear, 4, 3, dtype=dtype)


TORCH = {
    "lstm": lambda: ZooTask(partial(Recurrent, nn.LSTM), Samples(tokens(), labels())),
    "packed gru": lambda: ZooTask(partial(Recurrent, nn.GRU), texts(pad=False)),
    "transformer": lambda: ZooTask(Translator, Samples((tokens(), tokens()), tokens()), 0, micro_batches=2),
    "buffers": lambda: ZooTask(Buffers, floats(4)),
    "sparse buffer": lambda: ZooTask(Graph, floats(4)),
    "sparse bag": lambda: ZooTask(bag, Samples(tokens(), labels()), micro_batches=2, max_grad_norm=1.0),
    "sparse adam": lambda: ZooTask(bag, Samples(tokens(), labels()), optimizer=sparse_adam),
    "3d": lambda: ZooTask(unet3d, floats(1, 4, 4, 4, targets=masks(4, 4, 4)), 0, 1, loss=masked_mean),
    "lazy": lambda: ZooTask(lazy, floats(2, 5)),
    "weight norms": lambda: ZooTask(normalized, floats(4)),
    "sizes": lambda: ZooTask(partial(nn.Conv2d, 1, 1, 3, padding=1), scans((16, 20, 24)), 0, 1, loss=pixel_loss),
    "bfloat16": lambda: ZooTask(linear(torch.bfloat16), floats(4, dtype=torch.bfloat16)),
    "float16": lambda: ZooTask(linear(torch.float16), floats(4, dtype=torch.float16)),
    "float64": lambda: ZooTask(linear(torch.float64), floats(4, dtype=torch.float64)),
}


def vision(build, side=32, **options):
    declare_operators()
    models = pytest.importorskip("torchvision.models")
    return ZooTask(partial(build, models), options.pop("data", None) or floats(3, side, side), **options)


def segmentation_loss(outputs, targets):
    return sum(functional.cross_entropy(each, targets.long(), ignore_index=255) for each in outputs.values())


def efficientnet(models):
    return models.EfficientNet([models.efficientnet.MBConvConfig(2, 3, 2, 8, 8, 2)], 0.2, num_classes=3)


def lraspp(models):
    return models.segmentation.lraspp_mobilenet_v3_large(weights_backbone=None, num_classes=3)


def hugging_face(model, data, classes=3, **config):
    declare_operators()
    model_class = getattr(pytest.importorskip("transformers"), model)
    return ZooTask(lambda: model_class(model_class.config_class(vocab_size=VOCABULARY, **config)), data, classes)


def next_tokens(**others):
    ids = tokens()
    return Samples({"input_ids": ids, **others}, functional.pad(ids[:, 1:], (0, 1), value=-100))


SMALL = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
T5 = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
ZOOS = {
    "resnet": lambda: vision(lambda m: m.ResNet(m.resnet.BasicBlock, [1, 1, 1, 1], 3)),
    "densenet": lambda: vision(lambda m: m.DenseNet(4, (1, 1), 8, num_classes=3)),
    "efficientnet": lambda: vision(efficientnet),
    "swin": lambda: vision(lambda m: m.SwinTransformer([4, 4], 8, [2, 1], [1, 2], [2, 2], num_classes=3)),
    "vit": lambda: vision(lambda m: m.VisionTransformer(32, 16, 1, 2, 8, 8, num_classes=3)),
    "googlenet": lambda: vision(lambda m: m.GoogLeNet(3, init_weights=False)),
    "lraspp": lambda: vision(lraspp, data=floats(3, 32, 32, targets=masks(32, 32)), classes=0, loss=segmentation_loss),
    "bert": lambda: hugging_face("BertForSequenceClassification", texts(), num_labels=3, **SMALL),
    "gpt2": lambda: hugging_face("GPT2LMHeadModel", next_tokens(), 0, n_embd=8, n_layer=1, n_head=2),
    "t5": lambda: hugging_face("T5ForConditionalGeneration", next_tokens(decoder_input_ids=tokens()), 0, **T5),
    "llama": lambda: hugging_face("LlamaForCausalLM", next_tokens(), 0, **SMALL),
}
TASKS = {**TORCH, **ZOOS}


def build(name):
    torch.manual_seed(0)
    return TASKS[name]()
