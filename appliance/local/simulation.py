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

from appliance.aggregation.column_statistics import ColumnSums, columns_to_tell, with_pooled
from appliance.aggregation.count_rounding import coarse
from appliance.aggregation.counts import Counts
from appliance.aggregation.factory import strategy_for
from appliance.aggregation.lazy_arrays import in_memory
from appliance.aggregation.serialization import network_in, parse_model, serialise_model
from appliance.aggregation.update_validation import parse_update
from appliance.common.ids import digest_of
from appliance.common.model_metadata import Gain, Metrics
from appliance.common.settings import Aggregation, Data
from appliance.common.study import Study
from appliance.rounds.best_model import BestModelTracker, EvaluatedModel
from appliance.trainer import datasets

_Site = tuple[bytes, Data, Path, Path | None]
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
        self._measure, self._is_given = study.rounds.measure, study.initial is not None
        self._weight = coarse if study.privacy.exchange == "sum" else int
        self.went_back: list[str] = []
        self._cache, self._code = cache, code
        self._sites = [self._site(number, data) for number, data in enumerate(sites)]
        datasets.prepare_all((data, folder) for _, data, folder, _ in self._sites)
        # max_nbytes=None: send large arrays through pipes too, instead of memory-mapped files.
        self._processes = functools.partial(joblib.Parallel, n_jobs=len(os.sched_getaffinity(0)), max_nbytes=None)
        ((self._no_counts, self.first),) = self._in_order("initial_model", self._sites[:1])
        if columns := columns_to_tell(self.first):
            self.first = with_pooled(
                self.first, sum(self._everywhere("column_sums"), start=ColumnSums.none(columns)).pooled()
            )
        self.best = self.first

    def run(self, rounds: int, aggregation: Aggregation) -> Iterator[Metrics]:
        """Train, and yield the metrics of each round's base model on all validation sets, then of the final model.

        As in a cluster, training rolls back to the best model if a model is much worse. See ``rollbacks``.

        Raises OperatorError if a site can't train.
        """
        race, is_fresh = BestModelTracker(self._measure), not self._is_given
        model = self.best = self.first
        for number in range(1, rounds + 1):
            layout = network_in(model)
            strategy = strategy_for(aggregation, layout, functools.partial(parse_model, model, layout))
            counts = self._no_counts
            for weights, samples, told in self._everywhere("train", model, number):
                strategy.add(in_memory(parse_update(weights, layout)), self._weight(samples))
                counts += counts.parsed(told)
            metrics = _metrics(counts)
            yield metrics
            judged = EvaluatedModel(number - 1, digest_of(model), metrics)
            why = race.fallen(judged, aggregation.most_drop)
            race.take(judged, is_trained=number > is_fresh)
            if race.judged is judged:
                self.best = model
            if why:
                self.went_back.append(f"after round {number}: {why}")
                race.returned(digest_of(self.best))
            model = self.best if why else serialise_model(strategy.result(), layout)
        judged = EvaluatedModel(rounds, digest_of(model), self.judge(model))
        race.take(judged, is_trained=True)
        if race.judged is judged:
            self.best = model
        yield judged.metrics

    def gains(self) -> list[tuple[Gain, int]]:
        """Return each site's gain from the best model, and its number of training samples."""
        return self._in_order("gain", self._sites, self.best)

    def alone(self, rounds: int) -> list[Metrics]:
        """Train a local-only model at each site. Return each model's metrics on all sites' validation sets."""
        return [self.judge(model) for model in self._in_order("train_local_only", self._sites, self.first, rounds)]

    def pooled(self, data: Data, rounds: int) -> Metrics:
        """Train a centralized model on the pooled ``data``. Return its metrics on all sites' validation sets."""
        (model,) = self._in_order("train_local_only", [self._site(len(self._sites), data)], self.first, rounds)
        return self.judge(model)

    def judge(self, model: bytes) -> Metrics:
        """Evaluate a model on the union of all sites' validation sets."""
        return _metrics(sum(self._everywhere("evaluate", model), start=self._no_counts))

    def _site(self, number: int, data: Data) -> _Site:
        return self._study, data, self._cache / f"site{number}", self._code

    def _in_order(self, what: str, sites: Sequence[_Site], *arguments: object) -> list[Any]:
        found: list[Any] = self._processes()(joblib.delayed(_at)(site, what, *arguments) for site in sites)
        return found

    def _everywhere(self, what: str, *arguments: object) -> Iterator[Any]:
        """Call a method on every site, and yield the results in completion order."""
        processes = self._processes(return_as="generator_unordered")
        found: Iterator[Any] = processes(joblib.delayed(_at)(site, what, *arguments) for site in self._sites)
        return found


def _at(site: _Site, what: str, *arguments: object) -> Any:
    """Construct a ``SimulatedSite`` and call one of its methods. Runs in a worker process."""
    return getattr(importlib.import_module("appliance.local.simulated_site").SimulatedSite(*site), what)(*arguments)


def _metrics(counts: Counts) -> Metrics:
    return counts.metrics() or Metrics(0.0, 0.0, 0)
