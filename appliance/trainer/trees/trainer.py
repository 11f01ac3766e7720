"""The trainer of a study with trees. Its update consists of noisy sums, and it evaluates like any other trainer."""

import dataclasses
import math
from collections.abc import Mapping
from threading import Event

import numpy as np
from msgspec.structs import replace
from torch import Tensor, nn

from appliance.aggregation.column_statistics import POOLED_BUFFER
from appliance.aggregation.count_rounding import update_weight
from appliance.aggregation.model_schema import Schema, find_schema_difference, read_schema
from appliance.aggregation.serialization import serialize_arrays
from appliance.aggregation.strategies.tree_boosting import SUMS_TENSOR
from appliance.aggregation.trees.forest import GROWING_TREES, TREES_PER_ROUND, Floats, Forest
from appliance.aggregation.trees.monotone_check import find_violation
from appliance.aggregation.trees.private.conversion import to_greedy, to_private
from appliance.aggregation.trees.private.queries import private_query
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import compute_digest
from appliance.common.small_counts import MIN_VALIDATION_SAMPLES
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.data_reports import ValueCounts
from appliance.protocol.model_metadata import ModelLayout, TensorLayout
from appliance.protocol.settings import Machine
from appliance.protocol.study import Study
from appliance.task_types.tabular_options import Options, parse_options
from appliance.task_types.value_counts import count_own_values
from appliance.trainer.dry_run import describe_task, format_rows
from appliance.trainer.evaluation.evaluator import HeartbeatCallback
from appliance.trainer.privacy.ledger import PrivacyAccount
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer, TrainingResult
from appliance.trainer.training.local_layer_store import LocalLayerStore
from appliance.trainer.trees.model import TreeModel, load_model
from appliance.trainer.trees.private_sums import PrivateSiteSums, add_noise
from appliance.trainer.trees.score_cache import CHUNK_ROWS, CachingModel
from appliance.trainer.trees.site_sums import SiteSums


class TreeNetwork:
    """The ``ModelHolder`` for trees.

    Attributes:
        empty: the forest before the first round.
        layout: has only the column statistics, because the trees' tensors grow.
    """

    def __init__(self, options: Options) -> None:
        self._options = options
        self.empty = Forest.empty(len(options.numbers), options.code_counts, len(options.classes))
        self.module = CachingModel(TreeModel(self.empty, options))
        self.layout: ModelLayout = (TensorLayout(name=POOLED_BUFFER, dtype="F32", shape=self.empty.pooled.shape),)
        self.local_names: tuple[str, ...] = ()

    def load(self, model: bytes) -> nn.Module:
        """See ``ModelHolder.load``."""
        self.module.model = load_model(self._options, model)
        return self.module

    def local_tensors(self) -> dict[str, Tensor]:
        """Return no tensors: trees have no local layers."""
        return {}

    def load_local_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Do nothing: trees have no local layers."""


class TreeTrainer(Trainer):
    """A ``Trainer`` for a tabular task with ``model = "trees"``. It always uses the CPU."""

    network: TreeNetwork
    task: TabularTask

    def __init__(
        self,
        study: Study,
        task: Task,
        machine: Machine,
        *,
        min_validation_samples: int = MIN_VALIDATION_SAMPLES,
        share_subset: bool = False,
        account: PrivacyAccount | None = None,
        layer_store: LocalLayerStore | None = None,
        may_train: bool = True,
    ) -> None:
        """See ``Trainer`` for the keyword arguments."""
        self.study = study
        self.options = parse_options(study.task.options)
        super().__init__(
            study.training,
            task,
            replace(machine, device="cpu"),
            min_validation_samples=min_validation_samples,
            share_subset=share_subset,
            account=account,
            layer_store=layer_store,
            may_train=may_train,
        )

        self.evaluator.batch_size = CHUNK_ROWS
        self._sums = SiteSums(self.task, self.options)
        training = self.task.training
        self._private_sums = PrivateSiteSums(training, None if account is None else account.plan)
        self._value_counts: ValueCounts = {}
        if account is None:
            self._value_counts = count_own_values(self.options, training.features.numpy(), training.targets.numpy())
        else:
            self._private_evaluator.batch_size = CHUNK_ROWS

    def value_counts(self) -> ValueCounts:
        """See ``Trainer.value_counts``."""
        return self._value_counts

    def _create_model_holder(self) -> TreeNetwork:
        return TreeNetwork(self.options)

    def initial_model(self, given: bytes | None = None) -> bytes:
        """See ``Trainer.initial_model``."""
        schema = self.task.model_schema()
        forest = self.network.empty if given is None else self._parse_initial_model(given, schema)
        if self.has_privacy_budget:
            vocabularies = self.options.categories.values()
            listed_codes = [0 if isinstance(values, int) else len(values) for values in vocabularies]
            forest = to_private(forest, listed_codes)
        else:
            forest = to_greedy(forest)

        used_trees = max(len(forest.columns), GROWING_TREES)
        max_rounds = (forest.max_trees - used_trees) // TREES_PER_ROUND
        planned_rounds = self.study.rounds.last or 0
        if planned_rounds > max_rounds:
            raise OperatorError(
                f"rounds.last: this model has room for the trees of {max_rounds} rounds", remedy="lower it"
            )
        return serialize_arrays(forest.to_arrays(), schema.to_metadata())

    def _parse_initial_model(self, given: bytes, schema: Schema) -> Forest:
        """Return the forest of a given initial model. Raises OperatorError unless the model fits the task."""
        try:
            given_schema = read_schema(given) or Schema()
            if difference := find_schema_difference(given_schema, schema):
                raise OperatorError(f"initial: {difference}")

            forest = load_model(self.options, given).forest
            if violation := find_violation(forest, self.options.monotone, self.options.numbers):
                raise OperatorError(
                    f"initial: its trees are not {violation}, and later trees can't change them",
                    remedy="name a model that was trained with this constraint, or remove initial or "
                    "task.options.trees.monotone",
                )

            # This study's sites may have other category values, so the next round must count them again.
            return dataclasses.replace(forest, binned_rows=0.0)
        except RemoteError as error:
            raise OperatorError(
                f"initial: {error.reason}", remedy="name a study with trees, or remove the key"
            ) from None

    def train(
        self, base: bytes, *, stop: Event, heartbeat: HeartbeatCallback | None = None, **_: object
    ) -> TrainingResult | None:
        """Evaluate the base model, and answer its queries. See ``Trainer.train``; there are no checkpoints."""

        def check_stop() -> None:
            if heartbeat is not None:
                heartbeat()
            if stop.is_set():
                raise InterruptedError

        self._require_training_site()
        account = self.account
        if account is not None:
            account.check_round_budget()
        counts = self.evaluate_shared(base, stop, heartbeat)
        withheld = self.evaluate_withheld(stop, heartbeat)

        model = self.network.module.model
        if model.forest.is_private != self.has_privacy_budget:
            raise RemoteError("its kind of trees does not match the study's privacy.epsilon")
        try:
            check_stop()
            if account is None:
                update = self._histogram_update(model, check_stop)
            else:
                update = self._private_update(model, account, check_stop)
        except InterruptedError:
            return None

        weights = serialize_arrays({SUMS_TENSOR: update.astype(np.float32)})
        if account is not None:
            account.charge_round(compute_digest(weights))
        return TrainingResult(weights=weights, samples=self.samples, counts=counts.encode(), withheld_counts=withheld)

    def _histogram_update(self, model: TreeModel, heartbeat: HeartbeatCallback) -> Floats:
        sums, row_sizes = self._sums.compute(model, heartbeat)
        # Whichever sites close the round, and whatever their weights, their variances add up to at least one row's.
        noise = SecureRandom().normal(len(sums)) * row_sizes / math.sqrt(self.min_updates)
        return sums / self.samples + noise / update_weight(self.study, self.samples)

    def _private_update(self, model: TreeModel, account: PrivacyAccount, heartbeat: HeartbeatCallback) -> Floats:
        sums = self._private_sums.compute(model, heartbeat)
        scale = self._private_sums.row_scale(model.forest)
        noisy = scale * add_noise(model.forest, sums, account.plan.noise, account.rng)

        # The total has each value of ``noisy`` times this factor, and therefore the factor's square as the variance.
        factor = update_weight(self.study, self.samples) / self.samples
        private_query(model.forest).split(noisy).variance[:] = factor * scale**2
        return noisy / self.samples

    def dry_run(self, model: bytes) -> str:
        """See ``Trainer.dry_run``."""
        if len(self.task.held_out):
            self.evaluate(model)
        if self.may_train and not self.has_privacy_budget:  # a private round would be charged, and no row can fail it
            self.train(model, stop=Event())

        shape = f"of depth up to {self.study.tree_settings.max_depth}"
        if self.has_privacy_budget:
            shape = "each on one column"
        text = f"boosted trees: {TREES_PER_ROUND} per round, {shape}"
        rows = describe_task(self.task, self.fingerprint)
        rows.append(("model", text))
        return format_rows(rows)
