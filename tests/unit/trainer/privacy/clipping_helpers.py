"""What ``test_clipping.py`` shares with other tests."""

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint


class Call(nn.Module):
    def __init__(self, layer, function):
        super().__init__()
        self.layer, self.function = layer, function

    def forward(self, rows):
        return self.function(self.layer, rows)


class Remembering(nn.Linear):
    """Shifts its input by an earlier one, which it keeps in the given way."""

    WAYS = ("buffer", "new buffer", "attribute", "list", "array", "frozen", "parameter", "replaced", "first")

    def __init__(self, way):
        super().__init__(4, 4)
        self.way, self.last, self.history, self.array = way, 0.0, [], torch.zeros(4).numpy()
        self.mean = nn.Buffer(torch.zeros(4))
        self.expanded = nn.Buffer(torch.zeros(1).expand(4), persistent=False)
        self.frozen = nn.Parameter(torch.zeros(4), requires_grad=False)

    def forward(self, rows):
        shift = self.mean + self.last + sum(self.history) + torch.tensor(self.array).to(rows.device) + self.frozen
        value = rows.detach().mean(0)
        match self.way:
            case "buffer":
                self.mean.copy_(value)
            case "new buffer":
                self.mean = value
            case "attribute":
                self.last = value
            case "list":
                self.history.append(value)
            case "array":
                self.array += value.float().numpy(force=True)
            case "frozen":
                self.frozen.data.add_(value)
            case "parameter":
                self.bias.data.add_(value)
            case "replaced":
                self.bias.data = self.bias.data + value
            case "first" if not hasattr(self, "is_initialized"):
                self.is_initialized = True
                self.bias.data.copy_(value)
        return super().forward(rows + shift.to(rows.dtype))


def linear():
    return nn.Linear(4, 4)


def embedding(**options):
    return Call(nn.Embedding(2, 4, **options), lambda layer, rows: rows + layer((rows[:, 0] > 0.5).long()))


def reentrant(layer, rows):
    return checkpoint(layer, rows if rows.requires_grad else rows.detach().requires_grad_(), use_reentrant=True)
