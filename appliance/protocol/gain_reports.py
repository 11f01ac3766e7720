"""What a site shares about its gain from a study with ``privacy.site_gains``. None of it enters the log."""

from typing import Literal

from msgspec import Struct

from appliance.common.ids import Digest, Version
from appliance.protocol.base import Message
from appliance.protocol.failure_reports import StartId
from appliance.protocol.metrics import ACCURACY, AUROC, LOSS, MetricSpec
from appliance.protocol.model_metadata import Accuracy, Loss, Metrics, SampleCount

GainState = Literal["done", "few samples", "other rows", "failed"]
"""With ``other rows``, the site's data or its validation set has changed since it evaluated the global model."""


class Figures(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One model's metrics on a site's validation set. None stands for a metric that is undefined or withheld.

    Attributes:
        watched: the metric of ``rounds.watch``, which may repeat one of the others.
    """

    watched: Loss | None = None
    accuracy: Accuracy | None = None
    auroc: Accuracy | None = None
    loss: Loss | None = None

    @classmethod
    def of_metrics(cls, metrics: Metrics, watched: MetricSpec) -> "Figures":
        return cls(
            watched=watched.get_value(metrics),
            accuracy=ACCURACY.get_value(metrics),
            auroc=AUROC.get_value(metrics),
            loss=LOSS.get_value(metrics),
        )

    def limited_to(self, shareable: "Figures") -> "Figures":
        """Return these figures without the metrics that ``shareable`` lacks."""
        names = [name for name in self.__struct_fields__ if getattr(shareable, name) is not None]
        return Figures(**{name: getattr(self, name) for name in names})


class GainRecord(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One site's comparison of its models. Only the state ``done`` has figures.

    Attributes:
        ending: identifies the revision and the last model with which the study had finished. An extension has another.
        events: the samples of a binary classifier's second class; None for other tasks, or if a class is small.
        has_repeated_persons: whether a person has several samples, so that they are not independent.
        version: that of the global model, the last that the study has evaluated; None if the site has missed it.
        has_local_layers: whether the site has evaluated the global model with the tensors of ``local``.
        personalized: the model after the script's personal epochs.
    """

    ending: Digest
    state: GainState
    samples: SampleCount = 0
    events: SampleCount | None = None
    has_repeated_persons: bool = False
    has_local_layers: bool = False
    version: Version | None = None
    alone: Figures | None = None
    global_model: Figures | None = None
    personalized: Figures | None = None

    def __post_init__(self) -> None:
        if self.events is not None and not 0 < self.events < self.samples:
            raise ValueError("a class has no samples")
        if self.state == "done" and not (self.samples and self.alone):
            raise ValueError("the figures of training alone are missing")
        if self.state != "done" and (self.samples or self.alone or self.global_model or self.personalized):
            raise ValueError("only a complete comparison has figures")


class GainReport(Message, frozen=True, tag="GainReport"):
    """The sender's record for a study. It is repeated until the receiver acknowledges it."""

    start: StartId
    record: GainRecord


class GainAck(Message, frozen=True, tag="GainAck"):
    """Acknowledges that the sender has durably stored the record with this digest."""

    start: StartId
    digest: Digest
