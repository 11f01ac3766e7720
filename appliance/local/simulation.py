"""Simulates a study on many sites with the real tasks, training and strategies, but without nodes or a network.

Elections, site failures, encryption and network costs are not simulated.
"""

import functools
import importlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import joblib
import msgspec

from appliance.aggregation.column_statistics import ColumnSums, columns_to_report, with_statistics
from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.factory import create_strategy
from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import parse_model, read_network_layout, serialize_model
from appliance.aggregation.update_validation import parse_update
from appliance.common.ids import compute_digest
from appliance.common.model_metadata import Gain, Metrics
from appliance.common.settings import Aggregation, Data
from appliance.common.study import Study
from appliance.rounds.best_model import BestModelTracker, EvaluatedModel
from appliance.trainer import datasets

_SiteArgs = tuple[bytes, Data, Path, Path | None]
"""Arguments of a ``SimulatedSite``. It is constructed in the workers, so this process does not import PyTorch."""


class Simulation:
    """A study on simulated sites, which train in one worker process per CPU core.

    Attributes:
        initial_model, best_model: the initial model, and the best model of the last run.
        rollbacks: a message for each rollback to the best model, with its round and reason.
    """

    def __init__(self, study: Study, sites: Sequence[Data], cache: Path, code: Path | None = None) -> None:
        """Create the initial model, including the pooled column statistics of all sites. Raises OperatorError.

        Args:
            sites: each site's data.
            cache: a directory for preprocessed data.
            code: a directory of task modules that are not installed.
        """
        self._study = msgspec.json.encode(study)
        self._measure, self._has_initial_model = study.rounds.monitored_metric, study.initial is not None
        self._weight = round_down_count if study.privacy.exchange == "sum" else int
        self.rollbacks: list[str] = []
        self._cache, self._code = cache, code
        self._sites = [self._site_args(number, data) for number, data in enumerate(sites)]
        datasets.prepare_all((data, folder) for _, data, folder, _ in self._sites)
        # max_nbytes=None: send large arrays through pipes too, instead of memory-mapped files.
        self._parallel = functools.partial(joblib.Parallel, n_jobs=len(os.sched_getaffinity(0)), max_nbytes=None)
        ((self._empty_counts, self.initial_model),) = self._map_ordered("initial_model", self._sites[:1])
        if columns := columns_to_report(self.initial_model):
            self.initial_model = with_statistics(
                self.initial_model,
                sum(self._map_unordered("column_sums"), start=ColumnSums.zeros(columns)).pooled_statistics(),
            )
        self.best_model = self.initial_model

    def run(self, rounds: int, aggregation: Aggregation) -> Iterator[Metrics]:
        """Train for ``rounds`` rounds. Yield the metrics of the model that each round starts from, then of the last.

        Metrics cover the validation sets of all sites. As in a cluster, training rolls back to the best model if a
        model is much worse. See ``rollbacks``.

        Raises OperatorError if a site can't train.
        """
        tracker, starts_untrained = BestModelTracker(self._measure), not self._has_initial_model
        model = self.best_model = self.initial_model
        for round_ in range(1, rounds + 1):
            layout = read_network_layout(model)
            strategy = create_strategy(aggregation, layout, functools.partial(parse_model, model, layout))
            counts = self._empty_counts
            for weights, samples, site_counts in self._map_unordered("train", model, round_):
                strategy.add(flatten_arrays(parse_update(weights, layout)), self._weight(samples))
                counts += counts.parsed(site_counts)
            metrics = _metrics(counts)
            yield metrics
            evaluated = EvaluatedModel(round_ - 1, compute_digest(model), metrics)
            rollback_reason = tracker.rollback_reason(evaluated, aggregation.most_drop)
            tracker.record(evaluated, is_trained=round_ > starts_untrained)
            if tracker.best is evaluated:
                self.best_model = model
            if rollback_reason:
                self.rollbacks.append(f"after round {round_}: {rollback_reason}")
                tracker.on_automatic_rollback(compute_digest(self.best_model))
            model = self.best_model if rollback_reason else serialize_model(strategy.result(), layout)
        evaluated = EvaluatedModel(rounds, compute_digest(model), self.evaluate(model))
        tracker.record(evaluated, is_trained=True)
        if tracker.best is evaluated:
            self.best_model = model
        yield evaluated.metrics

    def gains(self) -> list[tuple[Gain, int]]:
        """Return, for each site, how the best model compares with its local-only model, and its training set size."""
        return self._map_ordered("gain", self._sites, self.best_model)

    def train_local_only(self, rounds: int) -> list[Metrics]:
        """Train a local-only model at each site. Return each model's metrics on all sites' validation sets."""
        return [
            self.evaluate(model)
            for model in self._map_ordered("train_local_only", self._sites, self.initial_model, rounds)
        ]

    def train_centralized(self, data: Data, rounds: int) -> Metrics:
        """Train a centralized model on the pooled ``data``. Return its metrics on all sites' validation sets."""
        (model,) = self._map_ordered(
            "train_local_only", [self._site_args(len(self._sites), data)], self.initial_model, rounds
        )
        return self.evaluate(model)

    def evaluate(self, model: bytes) -> Metrics:
        """Evaluate a model on the union of all sites' validation sets."""
        return _metrics(sum(self._map_unordered("evaluate", model), start=self._empty_counts))

    def _site_args(self, number: int, data: Data) -> _SiteArgs:
        return self._study, data, self._cache / f"site{number}", self._code

    def _map_ordered(self, method: str, sites: Sequence[_SiteArgs], *arguments: object) -> list[Any]:
        results: list[Any] = self._parallel()(joblib.delayed(_call_site)(site, method, *arguments) for site in sites)
        return results

    def _map_unordered(self, method: str, *arguments: object) -> Iterator[Any]:
        """Call a method on every site, and yield the results in completion order."""
        parallel = self._parallel(return_as="generator_unordered")
        results: Iterator[Any] = parallel(joblib.delayed(_call_site)(site, method, *arguments) for site in self._sites)
        return results


def _call_site(site: _SiteArgs, method: str, *arguments: object) -> Any:
    """Construct a ``SimulatedSite`` and call one of its methods. Runs in a worker process."""
    return getattr(importlib.import_module("appliance.local.simulated_site").SimulatedSite(*site), method)(*arguments)


def _metrics(counts: Counts) -> Metrics:
    return counts.metrics() or Metrics(0.0, 0.0, 0)
