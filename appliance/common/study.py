"""A study: one thing that the cluster learns together, as its file says it."""

import hashlib
import math
from collections.abc import Iterator
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from appliance.common import metrics as amounts
from appliance.common.ids import Digest, StudyName
from appliance.common.metrics import KNOWN
from appliance.common.model_metadata import Classes, MetricNames
from appliance.common.settings import (
    LEAST_UPDATES,
    SERVER_OPTIMIZERS,
    Aggregation,
    Delivery,
    Privacy,
    Rounds,
    Section,
    TaskSettings,
    Training,
)

LONGEST_BYTES = 16 * 1024
"""The longest encoded study: it is in the consensus log, and sent to each new member."""
_TRUST = (
    ": with fewer, one site could calculate another's update. If the sites trust each other, say so: "
    "privacy.trusted_sites = true"
)
MOST_LEVELS = 8
"""Of nested tables and lists in ``task.options``."""


class Study(Section, frozen=True):
    """A study file: everything that must be equal at all sites.

    Attributes:
        initial: the model to begin with: a safetensors file, or ``study:NAME`` for the best model of another study.
            None: a fresh network.
    """

    name: StudyName
    description: Annotated[str, Meta(max_length=1000)] = ""
    initial: Annotated[str, Meta(min_length=1, max_length=1000)] | None = None
    task: TaskSettings = TaskSettings()
    training: Training = Training()
    rounds: Rounds = Rounds()
    aggregation: Aggregation = Aggregation()
    delivery: Delivery = Delivery()
    privacy: Privacy = Privacy()

    @property
    def digest(self) -> Digest:
        """The digest that a site approves: it covers every setting of the study."""
        return "sha256:" + hashlib.sha256(msgspec.json.encode(self, order="sorted")).hexdigest()

    @property
    def only_judges(self) -> bool:
        """Whether the sites say how good a finished model is, and train nothing."""
        return self.rounds.last == 0

    def updates_needed(self, members: int) -> int:
        """Return how many updates each round needs in a cluster of ``members``: a majority, or what the study says.

        It is never less than the strategy and the sites' privacy need, even when members are removed.
        """
        return max(self.rounds.quorum or members // 2 + 1, self.aggregation.least_updates, self.privacy.least_updates)


class FirstModel(Struct, frozen=True, forbid_unknown_fields=True):
    """The model with which a study begins, made at the site that starts it.

    Attributes:
        task: the fingerprint of what the study learns.
        classes: how many classes it tells apart; 0 if the task is not a classification.
        columns: how many columns the sites sum up before the first training (``appliance.aggregation.column_statistics``).
        model_bytes: length of the study's models.
        metrics: the names of the task's own metrics.
    """

    digest: Digest
    task: Annotated[str, Meta(max_length=300)] = ""
    classes: Classes = 0
    columns: Annotated[int, Meta(ge=0, le=100_000)] = 0
    model_bytes: Annotated[int, Meta(ge=0, lt=2**50)] = 0
    metrics: MetricNames = ()


def can_sum(study: Study, members: int) -> bool:
    """Tell whether a cluster of so many members could learn the same with ``privacy.exchange = "sum"``."""
    privacy = msgspec.structs.replace(study.privacy, exchange="sum")
    summed = msgspec.structs.replace(study, privacy=privacy, delivery=Delivery())
    return members >= LEAST_UPDATES and not problem_of(summed, members)


def problem_of(study: Study, members: int | None = None) -> str:
    """Return why a well-typed study can't work in a cluster of ``members``; empty if it can."""
    return next(_problems(study, members), "")


def _problems(study: Study, members: int | None) -> Iterator[str]:
    rounds, aggregation, privacy = study.rounds, study.aggregation, study.privacy
    least = aggregation.least_updates
    if members is not None and (needed := study.updates_needed(members)) > members:
        key, why = "rounds.quorum", ""
        if least > members:
            key = "aggregation.strategy"
        elif privacy.least_updates > members:
            key, why = "privacy", _TRUST
        yield f"{key}: a round needs {needed} updates, and the cluster has only {members} members{why}"
    if study.only_judges and study.initial is None:
        yield (
            "initial: is missing; with rounds.last = 0 the sites only judge a finished model: name its safetensors "
            'file, or another study, such as "study:NAME"'
        )
    if privacy.exchange == "sum":
        yield from _problems_of_sums(study, members)
    if privacy.epsilon is not None:
        yield from _problems_of_budgets(rounds)
    yield from _problems_of_measures(rounds)
    for key in aggregation.unused:
        yield f"aggregation.{key}: has no effect on {aggregation.strategy}: remove it, or change the strategy"
    if rounds.quorum is not None and rounds.quorum < least:
        yield (
            f"rounds.quorum: is {rounds.quorum}, and {aggregation.strategy} needs {least} updates to bear "
            f"aggregation.attackers ({aggregation.attackers})"
        )
    if not _is_plain(study.task.options, MOST_LEVELS):
        yield (
            f"task.options: must hold texts, numbers, true, false, and lists and tables of them, {MOST_LEVELS} in one "
            "another at most; a date is a text in quotes"
        )
    elif len(msgspec.msgpack.encode(study)) > LONGEST_BYTES:
        yield f"is longer than {LONGEST_BYTES // 1024} KiB: every member keeps it in its log; shorten task.options"


def _problems_of_sums(study: Study, members: int | None) -> Iterator[str]:
    strategy, privacy = study.aggregation.strategy, study.privacy
    if strategy not in ("mean", *SERVER_OPTIMIZERS):
        yield (
            f"aggregation.strategy: {strategy} compares single updates, and with privacy.exchange = "
            f'"sum" nobody sees any; take mean, {", ".join(SERVER_OPTIMIZERS[:-1])} or {SERVER_OPTIMIZERS[-1]}'
        )
    if study.delivery != Delivery():
        yield 'delivery: has no effect with privacy.exchange = "sum"; remove this section'
    if members is not None and (needed := privacy.threshold(members)) > members:
        yield (
            f"privacy.colluding: to open a sum, {needed} members must help, and the cluster has only {members}; "
            "lower privacy.colluding"
        )


def _problems_of_measures(rounds: Rounds) -> Iterator[str]:
    if rounds.watch in KNOWN and rounds.better:
        yield f"rounds.better: has no effect on {rounds.watch}; remove this key"
    known = {**KNOWN, **amounts.TOLD}
    if rounds.watch not in known and not rounds.better:
        yield (
            f"rounds.watch: {rounds.watch} is not one of {', '.join(known)}; if it is the task's own metric, say which "
            'way is better: rounds.better = "higher" or "lower"'
        )


def problem_with_first(study: Study, first: FirstModel) -> str:
    """Return why a study can't begin with its first model, or can't use ``rounds.watch`` with it; empty if it can."""
    if study.only_judges and first.columns:
        return "initial: nobody has trained this model yet, so it can't be judged"
    watch = study.rounds.watch
    has = ["loss", *(KNOWN if first.classes else ("accuracy",)), *amounts.told(first.metrics)]
    if watch in has:
        return ""
    return f"rounds.watch: the task {study.task.name} has no {watch}; it has {', '.join(dict.fromkeys(has))}"


def _problems_of_budgets(rounds: Rounds) -> Iterator[str]:
    if rounds.last is None:
        yield "rounds.last: is missing; with privacy.epsilon the noise follows from the number of rounds"
    if rounds.watch not in ("accuracy", "loss"):
        yield "rounds.watch: with privacy.epsilon the sites tell only accuracy and loss; choose one of them"


def _is_plain(value: object, levels: int) -> bool:
    """Tell whether a value is the same in every encoding on its way to the sites."""
    if isinstance(value, dict | list):
        inner = [*value, *value.values()] if isinstance(value, dict) else value
        return levels > 0 and all(_is_plain(each, levels - 1) for each in inner)
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, str) or (isinstance(value, int) and -(2**63) <= value < 2**63)
