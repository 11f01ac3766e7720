"""Makes a running site report unusual or false results. Each change lasts until the node restarts."""

import math
from collections.abc import Callable

import numpy as np
from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import parse_model, read_layout, read_network_layout, serialize
from appliance.common.ids import NodeName
from appliance.site.work_orders import WorkOrder
from appliance.trainer.trainer import TrainingResult
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.threads import virtual_sleep


def _change_results(
    cluster: Cluster, name: NodeName, change: Callable[[WorkOrder, TrainingResult], TrainingResult], *kinds: str
) -> None:
    trainer = cluster[name]._services.trainer
    earlier = trainer.change_result

    def change_result(order: WorkOrder, result: TrainingResult) -> TrainingResult:
        result = earlier(order, result)
        return change(order, result) if order.kind in kinds else result

    trainer.change_result = change_result


def claim_rows(cluster: Cluster, name: NodeName, rows: int) -> None:
    """Report this number of training rows."""
    _change_results(cluster, name, lambda _, result: replace(result, samples=rows), "describe", "train", "judge")


def scale_updates(cluster: Cluster, name: NodeName, factor: float) -> None:
    """Multiply each update's difference from its base model. With 0, the site repeats the base model."""
    models = cluster[name]._services.models

    def scale(order: WorkOrder, result: TrainingResult) -> TrainingResult:
        layout = read_network_layout(result.weights)
        base, update = parse_model(models.require(order.base, "the base"), layout), parse_model(result.weights, layout)
        scaled = {key: base[key] + np.float32(factor) * (update[key] - base[key]) for key in update}
        return replace(result, weights=serialize(scaled, read_layout(result.weights)))

    _change_results(cluster, name, scale, "train")


def claim_metrics(cluster: Cluster, name: NodeName, counts: Callable[[WorkOrder], Counts]) -> None:
    """Report these evaluation statistics of each base model."""
    _change_results(
        cluster, name, lambda order, result: replace(result, counts=counts(order).encode()), "train", "judge"
    )


def mask_garbage(cluster: Cluster, name: NodeName) -> None:
    """Mask random words instead of the update, as a node with damaged memory would."""
    jobs, random = cluster[name]._services.secagg_jobs, np.random.default_rng(0)
    vector = jobs.input_vector
    vars(jobs)["input_vector"] = lambda *job: random.integers(0, 2**32, len(vector(*job)), np.uint32)


def repair(cluster: Cluster, name: NodeName) -> None:
    """Undo all changes at a site."""
    services = cluster[name]._services
    services.trainer.change_result = lambda _, result: result
    vars(services.secagg_jobs).pop("input_vector", None)


def slow_down_training(cluster, site, seconds, *, step_s=2.0, hang_s=0.0, study=None):
    """Let a site's next training first take steps for ``seconds``, and then take none for ``hang_s``.

    With ``study``, this applies to each training of that study instead.
    """
    trainer = cluster[site]._services.trainer
    run = trainer.run

    def run_slowly(assignment):
        if assignment.order.kind != "train" or study not in (None, assignment.order.study.name):
            return run(assignment)

        if study is None:
            trainer.run = run
        began_at = cluster.loop.time()
        steps = 0
        while not assignment.is_done and cluster.loop.time() < began_at + seconds + hang_s:
            virtual_sleep(0.5)
            worked_s = min(cluster.loop.time() - began_at, seconds)
            if worked_s // step_s > steps:
                steps = worked_s // step_s
                assignment.record_fraction(worked_s / seconds)
        return run(assignment)

    trainer.run = run_slowly


def hang_training(cluster, site, after_s):
    """Let a site's next training hang until its round is over."""
    slow_down_training(cluster, site, after_s, hang_s=math.inf)
