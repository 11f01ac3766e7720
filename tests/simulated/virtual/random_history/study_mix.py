"""Draws the studies of a random history, and finds the features that a run exercises."""

import itertools
from random import Random

from msgspec import UNSET
from msgspec.structs import replace

from appliance.node.node import RunningNode
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.settings import Aggregation, Delivery, Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.protocol.study_kind import BOOSTING
from tests.simulated.virtual import table_studies
from tests.simulated.virtual.analyses import analysis
from tests.simulated.virtual.cluster import TOY, Cluster
from tests.simulated.virtual.random_history.history import History

FEATURES = (
    "several open studies",
    "three or four open studies",
    "open studies at different sites",
    "three studies in progress",
    "a commit while a site trains another study",
    "a study that resumes after another",
    "an interval",
    "an analysis",
    "trees",
    "a compressed sum",
    "a sharded sum",
    "a sealed round",
    "a private round",
    "a variant",
    "an initial model",
)


def draw_study(history: History) -> Study:
    """Draw a network, trees or an analysis, at all sites or at some."""
    random = history.random
    history.drawn += 1
    task = random.choice(("toy", "toy", "toy", "network", "network", "network", "trees", "count", "moments"))
    name = f"{task}{history.drawn}"
    members = sorted(history.members)
    sites = UNSET
    if len(members) >= 3 and random.random() < 0.6:
        sites = tuple(sorted(random.sample(members, random.randint(3, len(members)))))

    if task == "moments":
        return replace(analysis(rounds=Rounds(deadline_s=history.deadline_s), sites=sites), name=name)
    if task == "count":
        return table_studies.study(name, task, privacy=Privacy("sum", sites=sites), deadline_s=history.deadline_s)

    privacy = replace(_draw_privacy(random, task), sites=sites)
    rounds = _draw_rounds(random, task, privacy, sites or members)
    rounds["max_training_s"] = history.max_training_s
    study = table_studies.study(name, task, privacy=privacy, deadline_s=history.deadline_s, **rounds)
    return study if task == "trees" else _vary_network(history, study)


def _draw_privacy(random: Random, task: str) -> Privacy:
    if task != "toy" and random.random() < 0.25:
        return Privacy("sum", epsilon=3.0)
    if task != "trees" and random.random() < 0.3:
        return Privacy("sealed", trusted_sites=random.random() < 0.5)
    return Privacy("sum", trusted_sites=random.random() < 0.3, site_metrics=random.choice((UNSET, "shared")))


def _draw_rounds(random: Random, task: str, privacy: Privacy, sites) -> dict:
    rounds = {"last": random.choice((1, 2, 2, 3)), "interval_s": random.choice((0.0, 0.0, 3.0))}
    if task == "trees":
        rounds["last"] = BOOSTING.untrained_rounds + 1
    elif privacy.epsilon is None and random.random() < 0.2:
        rounds |= random.choice(({"last": None}, {"patience": 1}))

    if len(sites) > 3 and random.random() < 0.2:
        rounds["quorum"] = len(sites)
    elif len(sites) > 3 and privacy.exchange == "sum" and random.random() < 0.15:
        rounds["validation_only"] = (random.choice(sites),)
    return rounds


def _vary_network(history: History, study: Study) -> Study:
    random = history.random
    delivery = Delivery(compression=random.choice(("float32", "float16", "int8")))
    if study.privacy.exchange == "sealed":
        delivery = replace(delivery, mode=random.choice(("direct", "broadcast")), window_s=random.choice((0.0, 0.3)))
    study = replace(study, delivery=delivery, training=Training(learning_rate=random.choice((1e-3, 1e-3, 0.3))))
    if study.privacy.epsilon is None and random.random() < 0.3:
        study = replace(study, aggregation=Aggregation(most_drop=random.choice((0.0, 1.0))))

    known = table_studies.states(history.cluster)
    parents = [name for name, state in known.items() if state.study.task == study.task and state.trained_rounds]
    if parents and random.random() < 0.6:
        return replace(study, initial=f"study:{random.choice(parents)}")
    if study.task == TOY and random.random() < 0.08:
        options = {"odd": "raises", "at": list(range(1, len(history.cluster.configs)))}
        return replace(study, task=replace(TOY, options=options))
    return study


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
    in_progress = [round_ for round_ in node._core.board.active if round_.plan.head is not None]
    running_jobs = [job for each in cluster.up.values() for job in each._core.scheduler.jobs]
    is_present = {
        "three studies in progress": len(in_progress) >= 3,
        "a commit while a site trains another study": any(job.study != result.study for job in running_jobs),
        "several open studies": len(open_sites) >= 2,
        "three or four open studies": len(open_sites) >= 3,
        "open studies at different sites": len(set(open_sites)) >= 2,
        "a study that resumes after another": has_updates and result.study in earlier_studies[:-1],
        "an interval": has_updates and study.interval_s > 0,
        "an analysis": is_sum and not study.kind.has_model,
        "trees": has_updates and study.task.has_trees and result.version > BOOSTING.untrained_rounds,
        "a compressed sum": has_updates and not is_sealed and study.delivery.compression != "float32",
        "a sharded sum": is_sum and cohort is not None and cohort.id == result.roster and len(cohort.owners) > 1,
        "a private round": has_updates and study.privacy.epsilon is not None,
        "a variant": has_updates and state.is_variant,
        "an initial model": has_updates and study.initial is not None,
        "a sealed round": has_updates and is_sealed,
    }
    return {feature for feature in FEATURES if is_present[feature]}
