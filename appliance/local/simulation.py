"""Runs a study on many simulated sites, without nodes or a network, but with the real tasks, training and strategies.

It can't show elections, lost sites, encryption, and the cost of a network.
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
"""The arguments of a ``SimulatedSite``, which is made in the worker processes: this process needs no PyTorch."""


class Simulation:
    """A study on simulated sites. They train in as many processes as this machine has cores.

    Attributes:
        first, best: the first model, and the best one of the last run.
        went_back: sentences that say when and why runs went back to their best model.
    """

    def __init__(self, study: Study, sites: Sequence[Data], cache: Path, code: Path | None = None) -> None:
        """Make the first model, with the statistics of all sites' columns. Raises OperatorError.

        Args:
            sites: each site's data.
            cache: a folder for data that is prepared once.
            code: a folder with modules that are not installed.
        """
        self._study = msgspec.json.encode(study)
        self._measure, self._is_given = study.rounds.measure, study.initial is not None
        self._weight = coarse if study.privacy.exchange == "sum" else int
        self.went_back: list[str] = []
        self._cache, self._code = cache, code
        self._sites = [self._site(number, data) for number, data in enumerate(sites)]
        datasets.prepare_all((data, folder) for _, data, folder, _ in self._sites)
        # max_nbytes=None: large arrays go through pipes, too, not through files.
        self._processes = functools.partial(joblib.Parallel, n_jobs=len(os.sched_getaffinity(0)), max_nbytes=None)
        ((self._no_counts, self.first),) = self._in_order("first_model", self._sites[:1])
        if columns := columns_to_tell(self.first):
            self.first = with_pooled(self.first, sum(self._everywhere("sums"), start=ColumnSums.none(columns)).pooled())
        self.best = self.first

    def run(self, rounds: int, aggregation: Aggregation) -> Iterator[Metrics]:
        """Train; yield the metrics of each round's base on all sites' held-out rows, and at last of the newest model.

        As in a cluster, if a model is much worse than the best one, training goes on from the best; see ``went_back``.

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
        """Return what the best model is worth to each site, and on how many rows the site trains."""
        return self._in_order("gain", self._sites, self.best)

    def alone(self, rounds: int) -> list[Metrics]:
        """Have each site train alone from the first model. Return the results' metrics on all sites' held-out rows."""
        return [self.judge(model) for model in self._in_order("train_alone", self._sites, self.first, rounds)]

    def pooled(self, data: Data, rounds: int) -> Metrics:
        """Return the same metrics for a model that is trained on all rows in one place."""
        (model,) = self._in_order("train_alone", [self._site(len(self._sites), data)], self.first, rounds)
        return self.judge(model)

    def judge(self, model: bytes) -> Metrics:
        """Return how good a model is on all sites' held-out rows together."""
        return _metrics(sum(self._everywhere("judge", model), start=self._no_counts))

    def _site(self, number: int, data: Data) -> _Site:
        return self._study, data, self._cache / f"site{number}", self._code

    def _in_order(self, what: str, sites: Sequence[_Site], *arguments: object) -> list[Any]:
        found: list[Any] = self._processes()(joblib.delayed(_at)(site, what, *arguments) for site in sites)
        return found

    def _everywhere(self, what: str, *arguments: object) -> Iterator[Any]:
        """Call a method at all sites, and yield the results in any order."""
        processes = self._processes(return_as="generator_unordered")
        found: Iterator[Any] = processes(joblib.delayed(_at)(site, what, *arguments) for site in self._sites)
        return found


def _at(site: _Site, what: str, *arguments: object) -> Any:
    """Call a method of a ``SimulatedSite``."""
    return getattr(importlib.import_module("appliance.local.simulated_site").SimulatedSite(*site), what)(*arguments)


def _metrics(counts: Counts) -> Metrics:
    return counts.metrics() or Metrics(0.0, 0.0, 0)
