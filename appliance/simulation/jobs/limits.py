"""Names what a simulation of a study can't reproduce."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.consent.privacy_limit import find_budget
from appliance.protocol.privacy_unit import UnitsBySite, describe_units, find_task_unit
from appliance.protocol.settings import Delivery, Rounds
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.simulation.jobs.sites import SimulatedSites
from appliance.site.work_orders import is_charged_to_ledger
from appliance.study_setup.start_rules import ClusterFacts
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.site_python import trainer_python


def find_limits(study: Study, variants: Sequence[Study], sites: SimulatedSites, cluster: ClusterFacts) -> list[str]:
    """Return how a cluster would differ. ``variants`` are the studies that have run in place of ``study``."""
    limits = [*_site_limits(study, sites, cluster), *_task_limits(study, sites)]
    for variant in variants:
        if cluster.members is None:
            if problem := find_study_error(variant, len(sites.names)):
                limits.append(f"These sites alone can't start the study: {problem}.")
        limits += _adapted_keys(study, variant)
        if variant.privacy.exchange == "sum" and variant.delivery.compression != "float32":
            limits.append("delivery.compression rounds a sum at random, so a cluster's models differ slightly.")

    if keys := _timing_keys(study):
        limits.append(f"No site is late or absent, and nothing is sent. Not simulated: {', '.join(keys)}.")
    return list(dict.fromkeys(limits))


def _adapted_keys(study: Study, variant: Study) -> Iterator[str]:
    """Yield a sentence for each key of the study that had to change for the variant's strategy."""
    strategy = variant.aggregation.strategy
    if variant.privacy.exchange != study.privacy.exchange:
        yield 'The robust strategies ran with privacy.exchange = "sealed", which they need.'
    if variant.privacy.shares_site_metrics != study.privacy.shares_site_metrics:
        yield "The robust strategies ran without privacy.site_metrics, which needs a sum."
    if variant.rounds.quorum != study.rounds.quorum:
        yield f"{strategy} ran with rounds.quorum = {variant.rounds.quorum}, which it needs."
    for key in replace(study.aggregation, strategy=strategy).unused_keys:
        yield f"{strategy} ran without aggregation.{key}, which it does not use."


def _site_limits(study: Study, sites: SimulatedSites, cluster: ClusterFacts) -> Iterator[str]:
    if not sites.configs:
        if study.privacy.sites:
            yield "privacy.sites is not applied, because only --config gives the sites their names."
        return

    members = study.privacy.sites or cluster.members or ()
    if missing := set(members).difference(sites.names):
        yield f"This result lacks {format_names(missing)}. Repeat --config to add a site."

    has_ledger = study.privacy.epsilon is not None and is_charged_to_ledger(study)
    if has_ledger and any(find_budget(study.task.data, config.data) for config in sites.configs):
        yield "The sites' privacy ledgers are neither read nor charged. To test what is left of a budget, run check."


def _task_limits(study: Study, sites: SimulatedSites) -> Iterator[str]:
    task = task_type(study.task)
    if task.has_server_app:
        yield "The ServerApp does not run, so nothing compares it with these models."
    if study.is_private_script:
        yield "The noise of privacy.epsilon has no seed, so every run gives other results."
        yield "Each site sees only its own results. Settings that you tune on real rows are outside the guarantee."
    if task.runs_program:
        return

    if study.privacy.epsilon is not None:
        yield "The noise of privacy.epsilon has no seed, so every run gives other results."
        yield f"Here privacy.epsilon holds {_describe_units(study, sites)}. A real site's own id decides that."
    elif study.kind.sums_histograms and not study.is_evaluation_only:
        yield "The noise in the sites' histograms has no seed, so every run gives slightly different trees."
    if study.kind.has_model and not study.task.is_built_in:
        yield "Simulated sites share processes, and so any global variables of the task's module, and its imports."
    yield from _environment_limits(study, sites)


def _describe_units(study: Study, sites: SimulatedSites) -> str:
    configured = [config.data.get(study.task.data) for config in sites.configs]
    datasets = [*sites.shards, *configured]
    units: UnitsBySite = {}
    for name, data in zip(sites.names, datasets, strict=True):
        if data is not None:
            units[name] = (find_task_unit(study, data),)
    return describe_units(units)


def _environment_limits(study: Study, sites: SimulatedSites) -> Iterator[str]:
    name = study.task.data
    section = f"[data.{name}]"
    datasets = []
    if not study.task.is_built_in:
        datasets = [config.data[name] for config in sites.configs if name in config.data]

    if not study.kind.has_model and any(data.environment or data.links for data in datasets):
        yield f"The analysis ran without the environment and the links of {section}; check uses them."
    elif any(data.environment != datasets[0].environment for data in datasets):
        yield f"The sites' variables in {section} differ, but a library may keep the first values that it reads."

    if any(data.python for data in datasets):
        yield f"The task ran in this Python, and not in that of {section}; check uses that one."
    elif any(map(trainer_python, sites.configs)):
        yield "The task ran in this Python, and not in that of P2PFL_PYTHON."


def _timing_keys(study: Study) -> list[str]:
    """Return the keys in use that decide which updates a round gets, or how they travel."""
    keys = []
    if study.rounds.quorum != Rounds().quorum:
        keys.append("rounds.quorum")
    if study.rounds.deadline_s != Rounds().deadline_s:
        keys.append("rounds.deadline_s")
    if study.rounds.grace_s != Rounds().grace_s:
        keys.append("rounds.grace_s")
    if study.delivery.mode != Delivery().mode:
        keys.append("delivery.mode")
    if study.delivery.window_s != Delivery().window_s:
        keys.append("delivery.window_s")
    return keys
