"""Training and evaluation of a study's task on one site's data."""

import dataclasses
import functools
from collections.abc import Callable
from threading import Event

import numpy as np
import torch
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.column_statistics import POOLED, ColumnSums, columns_of, columns_to_tell, with_pooled
from appliance.aggregation.count_rounding import part_of
from appliance.aggregation.counts import MOST_CASES, Counts
from appliance.aggregation.serialization import parse_model, serialise, size_of
from appliance.aggregation.update_validation import is_finite
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, digest_of
from appliance.common.model_metadata import Metrics, SampleCount
from appliance.common.settings import Machine, Training
from appliance.trainer.checkpoint import SaveState, TrainingState, origin, samples_digest
from appliance.trainer.device import device_of
from appliance.trainer.evaluation import LEAST_CASES, Evaluator, Heard
from appliance.trainer.privacy.account_setup import require_apart
from appliance.trainer.privacy.accounting import COLUMNS
from appliance.trainer.privacy.dp_sgd import DpSgdLoop
from appliance.trainer.privacy.ledger import Account
from appliance.trainer.privacy.noisy_statistics import PerSampleEvaluator, described, tells_quality, with_noise
from appliance.trainer.shared_tensors import Network
from appliance.trainer.task import Task, fingerprint
from appliance.trainer.training_loop import TrainingLoop, denormals_flushed, seed_all, seed_of

Progress = Callable[[int, float], None]
"""Called on the training thread after each mini-batch, with the zero-based epoch and its completed fraction."""


class TrainingResult(Struct, frozen=True):
    """The result of one site's training in one round.

    Attributes:
        weights: safetensors bytes.
        samples: the number of training samples.
        counts: the base model's encoded evaluation statistics (``Trainer.evaluate_shared``).
        kept: the statistics of the remaining validation samples, which never leave this site
            (``Trainer.evaluate_withheld``).
    """

    weights: bytes
    samples: SampleCount
    counts: bytes
    kept: bytes = b""


class _Stopped(BaseException):
    """Aborts a custom training loop. Not an ``Exception``, which such a loop might catch."""


class Trainer:
    """Trains and evaluates one task's network. Not thread-safe, because all methods use the same network.

    The constructor sets PyTorch's thread count, which is process-wide.

    Attributes:
        layout: the shared tensors, identical for every model of this task.
        fingerprint: see ``task.fingerprint``.
        samples: the size of the training set; noisy if the study has a privacy budget.
    """

    def __init__(
        self,
        settings: Training,
        task: Task,
        machine: Machine = Machine(),  # noqa: B008 - frozen
        *,
        least_cases: int = LEAST_CASES,
        tells_part: bool = False,
        account: Account | None = None,
    ) -> None:
        """Raises OperatorError if the task's network can't be trained or evaluated, or the device is unavailable.

        Args:
            min_validation_samples: with fewer validation samples, no evaluation statistics are shared.
            share_subset: compute shared statistics on a subset of the samples only (``aggregation.count_rounding``).
            account: the privacy account, which is charged for everything that is shared with other sites.
        """
        torch.set_num_threads(machine.threads)
        self._settings = settings
        self._machine = machine
        self.device = device_of(machine)
        self.task = task
        self._account = account
        self.judging = Evaluator(task, self.device, machine.threads, settings.batch_size)
        self._tells_part = tells_part and account is None  # differential privacy already protects samples better
        rows = min(len(task.held_out), MOST_CASES)
        told = torch.from_numpy(part_of(rows)) if self._tells_part else torch.arange(rows)
        self._least_cases = least_cases
        self._may_tell = len(told) >= least_cases
        self._told_rows = told if self._may_tell else told[:0]
        self.network = Network(task, settings.seed, self.device)
        if account is not None:
            require_apart(task, self.network.module)
            self._telling = PerSampleEvaluator(task, self.device, machine.threads, settings.batch_size)
            self._may_tell = tells_quality(account.plan)
        self.samples = len(task.training) if account is None else account.plan.rows
        self.layout = self.network.layout
        self.fingerprint = fingerprint(task, self.layout)

    @property
    def settings(self) -> Training:
        """The study's training settings."""
        return self._settings

    @property
    def classes(self) -> int:
        """The number of classes in shared statistics; 0 without classes or with a privacy budget."""
        return 0 if self._account else self.task.classes

    @property
    def metrics(self) -> tuple[str, ...]:
        """The names of the custom metrics that are shared with other sites."""
        return () if self._account else tuple(self.task.metrics)

    @property
    def has_budget(self) -> bool:
        """Whether the study has a privacy budget."""
        return self._account is not None

    @property
    def epsilon(self) -> float:
        """The epsilon that the study has spent here so far; 0 if it has no privacy budget."""
        return self._account.epsilon if self._account else 0.0

    @property
    def model_bytes(self) -> int:
        """The size of a model's tensors in bytes, excluding the header."""
        return size_of(self.layout)

    @property
    def origin(self) -> Digest:
        """A digest of all inputs that determine a run's result, except the round and the base model."""
        plan = self._account.plan if self._account else None
        return origin(self._settings, self._machine.threads, self.device.type, self.learned_from, plan)

    @functools.cached_property
    def learned_from(self) -> Digest:
        """A digest of the task and the training set. Cached, because the data may be large and never changes."""
        return samples_digest(self.task, self.fingerprint)

    def initial_model(self, given: bytes | None = None) -> bytes:
        """Return a study's initial model as safetensors bytes: the given one after validation, or a new one.

        A new model uses PyTorch's initialization with the study's seed.

        Raises:
            OperatorError: the given bytes are not a valid model of this network.
        """
        if given is None:
            # Avoid building a second network, which may take a minute and doubles the memory use.
            network = self.network if self.network.is_fresh else Network(self.task, self._settings.seed)
            return network.content()
        try:
            arrays = parse_model(given, self.layout)
            if all(map(is_finite, arrays.values())):
                return serialise({tensor.name: arrays[tensor.name] for tensor in self.layout}, self.layout)
            problem = "contains a value that is not finite"
        except RemoteError as error:
            problem = f"is not a model of this network: {error.reason}"
        raise OperatorError(f"initial: it {problem}; name a safetensors file of such a model, or remove the key")

    def train(
        self,
        base: bytes,
        *,
        round: int,  # noqa: A002 - the standard term
        stop: Event,
        progress: Progress | None = None,
        resume: TrainingState | None = None,
        checkpoint: SaveState | None = None,
        heard: Heard | None = None,
    ) -> TrainingResult | None:
        """Evaluate the base model, then train from it.

        Args:
            base: safetensors bytes that match ``layout``. Any aggregation strategy state in them is ignored.
            round: seeds all randomness, together with the study's seed, the epoch and the shard.
            stop: when set, training stops after the current mini-batch (a few milliseconds).
            resume: the state to resume from. Base model, round and ``config_digest`` must be unchanged. Without
                DP-SGD, the result is bit-identical to that of an uninterrupted run.
            checkpoint: may capture the state after each mini-batch; not called by a custom training loop.
            heartbeat: called where ``checkpoint`` is not: during evaluation, and by a custom training loop.

        Returns:
            None if it was stopped.

        Raises:
            RemoteError: the base doesn't have this layout.
            OperatorError: training diverged, or the task's outputs can't be evaluated.
            PrivacyError: the privacy budget is spent.
        """
        if self._account is not None and resume is None:
            self._account.require_round()
        network, question = self.network.load(base), self._question(base)
        del base  # frees as much memory as the network needs
        counts = self._told(question, stop, heard)
        kept = self.judge_rest(stop, heard)
        if stop.is_set():
            return None
        network.train()
        if self.task.has_own_loop:
            if not self.fit(round, stop, progress, heard):
                return None
        else:
            fitting = self._fitting(round)
            if resume is not None and progress is not None:
                progress(resume.epoch, resume.batches / fitting.batches)
            for epoch, share in fitting.run(resume):
                if progress is not None:
                    progress(epoch, share)
                if checkpoint is not None:
                    checkpoint(fitting.capture)
                if stop.is_set():
                    return None
        self._check_finite(f"training of round {round}")
        weights = self.network.content()
        if self._account is not None:
            self._account.pay_round(digest_of(weights))
        return TrainingResult(weights, self.samples, counts.encode(), kept)

    def _fitting(self, round_: int) -> TrainingLoop:
        what = self.task, self.network, self._settings, round_
        return DpSgdLoop(*what, self._account) if self._account else TrainingLoop(*what)

    def fit(self, round_: int, stop: Event, progress: Progress | None = None, heard: Heard | None = None) -> bool:
        """Train the network with the task's custom loop; return whether the loop finished."""

        def tell(share: float) -> None:
            if progress is not None:
                progress(0, min(max(share, 0.0), 1.0) * self._settings.epochs)
            if heard is not None:
                heard()
            if stop.is_set():
                raise _Stopped

        seed_all(seed_of(self._settings.seed, round_, self.task.shard), self.device)
        try:
            with denormals_flushed():
                self.task.fit(self.network.module, self._settings, tell)
        except _Stopped:
            return False
        return True

    def trial(self, model: bytes) -> str:
        """Train two mini-batches from a model and return a readable report. Raises the same errors as ``train``.

        Runs the first mini-batch and the last one, which may be too small for some networks.
        """
        task, rows = self.task, len(self.task.training)
        if columns_to_tell(model):  # in a cluster, these statistics come from all sites
            model = with_pooled(model, ColumnSums.of(self._table).pooled())
        self.network.load(model).train()
        learned = "not run (custom training loop)"
        if not task.has_own_loop:
            fitting = self._fitting(0)
            next(fitting.run())
            learned = f"{min(self._settings.batch_size, rows)} rows, loss {fitting.loss:.4f}"
            if fitting.batches > 1 and self._account is None:
                next(fitting.run(replace(fitting.capture(), batches=fitting.batches - 1)))
            self._check_finite("a mini-batch")
        self.judging.count(self.network.module)
        kind = f"{task.classes} classes" if task.classes else "no classification"
        trained, all_ = (
            sum(parameter.numel() for parameter in kept)
            for kept in (self.network.parameters, self.network.module.parameters())
        )
        size = f"{self.model_bytes / 1e6:.1f} MB" if self.model_bytes >= 1e5 else f"{self.model_bytes / 1e3:.0f} kB"
        frozen = f", {all_ - trained} frozen" if all_ > trained else ""
        return (
            f"  task        {self.fingerprint}, {kind}\n"
            f"  data        {rows} training rows, {len(task.held_out)} validation rows\n"
            f"  model       {trained} trainable parameters{frozen}; {size} per update\n"
            f"  one batch   {learned}"
        )

    def sums(self) -> ColumnSums:
        """Return the column sums to share with other sites. Raises OperatorError if the task has no table."""
        table = self._table
        if self._account is None:
            return ColumnSums.of(table, part_of(len(table)) if self._tells_part else None)
        make = functools.partial(described, table, self._account.plan, self._account.chance, self.task.table_ends)
        told = self._account.answer("columns", COLUMNS, lambda: make().encode())
        return ColumnSums.none(table.shape[1]) if told is None else ColumnSums.parse(told, table.shape[1])

    @property
    def _table(self) -> NDArray[np.float32]:
        table = self.task.table
        if table is None or table.shape[1] != columns_of(self.layout):
            raise OperatorError(f"the task {self.task.name}: its table's columns don't match its network's {POOLED}")
        return table

    def judge(self, model: bytes, stop: Event | None = None, heard: Heard | None = None) -> Counts:
        """Evaluate a model on the validation set, and return the statistics that may be shared with other sites.

        For ``stop`` and ``heartbeat``, see ``Evaluator.evaluate``.

        Raises RemoteError if the model doesn't have this layout, and OperatorError if the task's outputs can't be
        evaluated.
        """
        self.network.load(model)
        return self._told(self._question(model), stop, heard)

    def judge_rest(self, stop: Event | None = None, heard: Heard | None = None) -> bytes:
        """Return the loaded model's encoded statistics on the validation samples that ``evaluate_shared`` omits.

        Empty unless shared statistics are restricted to a subset of the samples.
        """
        if not self._tells_part:
            return b""
        is_kept = torch.ones(min(len(self.task.held_out), MOST_CASES), dtype=torch.bool)
        is_kept[self._told_rows] = False
        return self.judging.count(self.network.module, stop, heard, is_kept.nonzero()[:, 0]).encode()

    def evaluate(self, model: bytes, heard: Heard | None = None) -> Metrics:
        """Return a model's exact metrics on the whole validation set. Raises the same errors as ``evaluate_shared``."""
        metrics = self.judging.count(self.network.load(model), heard=heard).metrics()
        assert metrics is not None  # noqa: S101 - the validation set is never empty
        return metrics

    def _question(self, model: bytes) -> str:
        """Return the key under which the privacy account caches a model's evaluation."""
        return digest_of(model) if self._account else ""

    def _told(self, question: str, stop: Event | None, heard: Heard | None) -> Counts:
        none, account = Counts.none(self.classes, self.metrics), self._account
        if not self._may_tell:
            return none
        if account is None:
            counts = self.judging.count(self.network.module, stop, heard, self._told_rows)
            # A custom metric may be defined for only a few samples, which its sum would then reveal.
            few = {name: 0 for name, rows in counts.defined.items() if rows < self._least_cases}
            return dataclasses.replace(counts, own={**counts.own, **few}, defined={**counts.defined, **few})

        def count() -> bytes:
            counts = self._telling.count(self.network.module, stop, heard)
            if stop is not None and stop.is_set():
                raise _Stopped  # the account must not cache incomplete statistics
            return with_noise(counts, account.plan, account.chance, has_right=self._telling.has_right).encode()

        try:
            told = account.answer(question, account.plan.judging, count)
        except _Stopped:
            return none
        return none if told is None else none.parsed(told)

    def _check_finite(self, what: str) -> None:
        if not all(bool(torch.isfinite(tensor).all()) for tensor in self.network.tensors().values()):
            raise OperatorError(
                f"{what} diverged (a weight is not finite); lower training.learning_rate, which is "
                f"{self._settings.learning_rate:g}"
            )
