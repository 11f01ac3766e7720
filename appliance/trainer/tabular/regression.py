"""The network, the loss and the metrics for labels that are amounts, not classes.

The network predicts the mean. A median or a mean of logarithms would make the total far too small if a few amounts are
large.
"""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn

from appliance.common import metrics
from appliance.common.model_metadata import MetricName
from appliance.trainer.tabular.feature_encoder import Encoder

LOW, HIGH = 0.1, 0.9
"""The shares of rows whose amount is below the lower and the upper end of the range."""


class RegressionNetwork(nn.Module):
    """Returns five numbers for each row, [rows, 5].

    The first three are the expected amount and the ends of its range, as distances from the label's mean in units of
    its spread. The last two are this mean and spread over all sites. So labels of any size are learned equally well.
    """

    def __init__(self, encoder: Encoder, layers: nn.Module) -> None:
        super().__init__()
        self.encoder = encoder
        self.layers = layers

    def forward(self, rows: Tensor) -> Tensor:
        """Return the five numbers for rows in the format of ``Encoder``."""
        found = self.layers(self.encoder(rows))
        return torch.cat([found, self.encoder.label.expand(found.shape[0], 2)], dim=1)


def answers(outputs: Tensor) -> Tensor:
    """Return for each row the expected amount and the ends of its range, in the label's own unit: [rows, 3].

    The ends are learned independently of the mean, so they may cross it. The range is widened to contain all three.
    """
    found, mean, spread = outputs[:, :3], outputs[:, 3:4], outputs[:, 4:]
    return mean + spread * torch.stack([found[:, 0], found.amin(1), found.amax(1)], dim=1)


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the squared error, and both ends' quantile losses (Koenker and Bassett 1978), as the mean of a batch."""
    far = _label(outputs, targets)[:, None] - outputs[:, :3]
    ends = [torch.maximum(share * far[:, at], (share - 1) * far[:, at]) for at, share in ((1, LOW), (2, HIGH))]
    return (far[:, 0].square() + ends[0] + ends[1]).mean()


def _label(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the true amounts as distances from the mean, in units of the spread."""
    return (targets - outputs[:, 3]) / outputs[:, 4]


def _error(outputs: Tensor, targets: Tensor) -> Tensor:
    return _label(outputs, targets) - outputs[:, 0]


def _is_inside(outputs: Tensor, targets: Tensor) -> Tensor:
    label, said = _label(outputs, targets), outputs[:, :3]
    return (said.amin(1) <= label) & (label <= said.amax(1))


METRICS: Mapping[MetricName, Callable[[Tensor, Tensor], Tensor]] = dict(
    zip(
        metrics.MEANS,
        (
            lambda outputs, targets: _error(outputs, targets).abs(),
            lambda outputs, targets: _error(outputs, targets).square(),
            _is_inside,
            _label,
            lambda outputs, targets: _label(outputs, targets).square(),
            lambda outputs, _: outputs[:, 4].log(),
        ),
        strict=True,
    )
)
"""As ``Task.metrics``."""
