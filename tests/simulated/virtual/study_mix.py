"""Draws the studies of a ``concurrent_studies`` history, and finds the features that a run exercises."""

import itertools
from random import Random

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import NodeName, StudyName
from appliance.node.node import RunningNode
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.settings import Data, Delivery, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.study_kind import BOOSTING
from tests.simulated.virtual.analyses import analysis
from tests.simulated.virtual.cluster import TOY, Cluster

DEADLINE_S = 8.0
TREE_ROWS = 150
TREES = TaskSettings(
    "tabular",
    "labelled",
    options={"label": "y", "numbers": ["x"], "classes": ["0", "1"], "model": "trees", "trees": {"max_depth": 2}},
)
FEATURES = (
    "several open studies",
    "three or four open studies",
    "open studies at different sites",
    "a study that resumes after another",
    "an interval",
    "an analysis",
    "trees",
    "a compressed sum",
    "a sharded sum",
    "a sealed round",
)


def draw_network(random: Random, name: StudyName, last: int | None) -> Study:
    """Draw a study of a neural network. Most use secure aggregation."""
    compression = random.choice(("float32", "float16", "int8"))
    if random.random() < 0.25:
        privacy = Privacy("sealed", trusted_sites=True)
        delivery = Delivery(window_s=0.1, compression=compression)
    else:
        privacy = _draw_secure_aggregation(random)
        delivery = Delivery(compression=compression)
    return Study(name, task=TOY, rounds=_draw_rounds(random, last), delivery=delivery, privacy=privacy)


def draw_further_studies(random: Random, nodes: list[NodeName]) -> tuple[Study, ...]:
    """Draw one to three studies of different kinds. Half of them run at three of the sites."""
    trees = Study(
        "trees",
        task=TREES,
        rounds=_draw_rounds(random, BOOSTING.untrained_rounds + 1),
        privacy=_draw_secure_aggregation(random),
    )
    candidates = [trees, draw_network(random, "short", 1), analysis(rounds=Rounds(deadline_s=DEADLINE_S))]
    studies = []
    for study in random.sample(candidates, random.choice((1, 1, 1, 1, 2, 2, 3))):
        sites = tuple(sorted(random.sample(nodes, 3))) if random.random() < 0.5 else UNSET
        studies.append(replace(study, privacy=replace(study.privacy, sites=sites)))
    return tuple(studies)


def _draw_rounds(random: Random, last: int | None) -> Rounds:
    return Rounds(last=last, interval_s=random.choice((0.0, 0.0, 3.0)), deadline_s=DEADLINE_S)


def _draw_secure_aggregation(random: Random) -> Privacy:
    return Privacy("sum", trusted_sites=random.random() < 0.3, site_metrics=random.choice((UNSET, "shared")))


def add_labelled_tables(cluster: Cluster) -> None:
    """Give each site the table of ``TREES``, from its next start."""
    generator = np.random.default_rng(0)
    for site, config in cluster.configs.items():
        values = generator.normal(size=TREE_ROWS)
        labels = 3 * values > generator.logistic(size=TREE_ROWS)
        path = cluster.folder / f"{site}.labelled.csv"
        np.savetxt(path, np.c_[values, labels], "%.4g", ",", header="x,y", comments="")
        cluster.configure([site], data={**config.data, TREES.data: Data("table", path)})


def committed_features(cluster: Cluster, node: RunningNode, result: GlobalModel | MaskedSum) -> set[str]:
    """Return the ``FEATURES`` of a result that a node is about to commit. What is only configured does not count."""
    studies = node._core.studies
    state = studies.by_name.get(result.study)
    if state is None:
        return set()
    study = state.study
    open_sites = [each.study.privacy.sites for each in studies.queue()]
    cohort = node._dispatcher.handlers.secagg.participant.verified_cohort

    is_sum = isinstance(result, MaskedSum)
    has_updates = not is_sum and result.updates > 0 and not result.is_tally
    is_sealed = study.privacy.exchange == "sealed"
    earlier_studies = [name for name, _ in itertools.groupby(model.study for model in cluster.lineage)]
    is_present = {
        "several open studies": len(open_sites) >= 2,
        "three or four open studies": len(open_sites) >= 3,
        "open studies at different sites": len(set(open_sites)) >= 2,
        "a study that resumes after another": has_updates and result.study in earlier_studies[:-1],
        "an interval": has_updates and study.interval_s > 0,
        "an analysis": is_sum and not study.kind.has_model,
        "trees": has_updates and study.task.has_trees and result.version > BOOSTING.untrained_rounds,
        "a compressed sum": has_updates and not is_sealed and study.delivery.compression != "float32",
        "a sharded sum": is_sum and cohort is not None and cohort.id == result.roster and len(cohort.owners) > 1,
        "a sealed round": has_updates and is_sealed,
    }
    return {feature for feature in FEATURES if is_present[feature]}
