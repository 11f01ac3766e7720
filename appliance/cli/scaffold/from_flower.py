"""Drafts a study from an unchanged Flower app, by recording its ServerApp at this site."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.jobs.runner import run_job
from appliance.cli.scaffold.draft import Draft
from appliance.cli.scaffold.flower_job import RecordingJob
from appliance.cli.scaffold.from_bundle import with_bundle
from appliance.cli.scaffold.study_text import Target, comment, pair, render_head, render_privacy
from appliance.common.errors import OperatorError
from appliance.config.bundle_files import collect_files
from appliance.node.api.reported_metrics import MAX_CUSTOM_METRICS
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import FLOWER_TASK, MIN_UPDATES, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.flower.capture import (
    Recording,
    common_messages,
    identify_aggregation,
)
from appliance.trainer.flower.plan import ALL_SITES, FILE_WRITES, PLAN_FILE, Plan, metric_items, scalar_metrics

_ERROR_METRIC = re.compile(r"err|r?mse|mae|mape|perplexity|distance", re.IGNORECASE)
_PROPORTION = re.compile(r"(.* )?(acc|accuracy|f1|auroc|average precision)( epoch)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class FlowerChoices:
    """The options of ``study new --flower``."""

    include: Sequence[str]
    run_config: dict[str, Any]
    accepted: Sequence[str]
    python: Path | None
    digest: str = ""


def draft_from_flower(out: Path, folder: Path, choices: FlowerChoices, site: LocalSite, target: Target) -> Draft:
    """Raises OperatorError if a study can't reproduce the app."""
    if not (folder / "pyproject.toml").is_file():
        raise OperatorError(f"--flower: {folder} has no pyproject.toml, so it is not a Flower app")
    files, omitted = collect_files(folder, choices.include, out)
    bundle = Bundle(files | {PLAN_FILE: json.dumps({"run_config": choices.run_config, "accepted": choices.accepted})})
    study = Study(out.stem, task=TaskSettings(FLOWER_TASK, target.data, bundle=bundle.digest))
    job = RecordingJob(
        config=site.config,
        study=study,
        bundle=bundle,
        sites=target.members,
        python=choices.python,
        may_write=FILE_WRITES in choices.accepted,
    )
    runs = run_job(job, site, digest=choices.digest)
    weight_key, rate, momentum = identify_aggregation(runs)
    rounds = common_messages(runs, target.members, choices.accepted)
    replies = [each["records"] for kind, each in runs[0]["real"].items() if kind.startswith("evaluate")]
    values = {key: value for reply in replies for key, value in scalar_metrics(reply).items()}
    count_key = next((key for key in ("num-examples", "num_examples", weight_key) if key in values), "")
    plan = Plan(
        run_config=choices.run_config,
        accepted=sorted(choices.accepted),
        sites=target.members,
        weight_key=weight_key,
        count_key=count_key,
        server_learning_rate=rate,
        momentum=momentum,
        metrics=_name_metrics({key: each for key, each in values.items() if count_key not in ("", key)}),
        dtypes=runs[0]["dtypes"],
        rounds=rounds,
    )
    dropped = {key for reply in replies for _, key in metric_items(reply)} - {*plan["metrics"], count_key}
    differences = [*_differences(plan, runs[0], sorted(dropped))]
    strategy = "FedAvg" if (rate, momentum) == (1, 0) else f"FedAvgM (learning rate {rate:g}, momentum {momentum:g})"
    report = [
        ("app", f"{len(rounds) - 1} rounds of {strategy}, weighted {f'by {weight_key}' if weight_key else 'equally'}"),
        *(("" if index else "differs", f"{text[0].upper()}{text[1:]}.") for index, text in enumerate(differences)),
    ]
    draft = Draft(_render(out.stem, plan, runs[0]["min_sites"], target), report)
    return with_bundle(draft, files | {PLAN_FILE: _format_plan(plan)}, folder, omitted)


def _name_metrics(values: Mapping[str, float]) -> dict[str, str]:
    """Return the study's name for each metric that it has room for. The node takes some names to be fractions."""
    names: dict[str, str] = {}
    for key, value in values.items():
        name = " ".join(re.sub(r"[^A-Za-z0-9]", " ", key).split())[:36].strip()
        name += " %" * bool(_PROPORTION.fullmatch(name) and not 0 <= value <= 1)
        name = name.lower() if _PROPORTION.fullmatch(name) or name.lower() == "loss" else name
        if name and name not in names.values():
            names[key] = name
    for builtin, pattern in (("loss", r"(.* )?loss( .*)?"), ("accuracy", r"(.* )?acc(uracy)?( epoch)?")):
        found = [key for key, name in names.items() if re.fullmatch(pattern, name, re.IGNORECASE)]
        if found and builtin not in names.values():
            names[found[0]] = builtin
    custom = [key for key, name in names.items() if name not in ("loss", "accuracy")]
    return {key: name for key, name in names.items() if key not in custom[MAX_CUSTOM_METRICS:]}


def _differences(plan: Plan, run: Recording, dropped: Sequence[str]) -> Iterator[str]:
    if ALL_SITES in plan["accepted"]:
        yield "all sites train in each round"
    replied = {key for real in run["real"].values() for _, key in metric_items(real["records"])}
    if texts := [key for key in plan["accepted"] if key in replied]:
        yield f"the ServerApp reads only this site's {', '.join(texts)}; check that {PLAN_FILE} reveals nothing of it"
    if frozen := [key for key in plan["accepted"] if key not in (ALL_SITES, FILE_WRITES, *texts)]:
        yield f"all sites get the recorded values of {', '.join(frozen)}"
    if any("evaluate" in each for each in plan["rounds"]):
        yield "all sites evaluate, and the study shows the weighted means of their metrics"
    yield "training metrics stay at the sites" + (f", and so do {', '.join(dropped)}" if dropped else "")
    yield "arrays are exchanged as float32"
    yield "an update that is far larger than the others is scaled down, and status says so"
    yield 'the weights are exact only with sealed updates, or privacy.site_metrics = "shared"'
    if run.get("is_initialized_by_client"):
        yield "the initial model, which all members receive, comes from this site's ClientApp"
    if not run["rounds"][-1]["results"]:
        yield "the last round is taken to aggregate as the others do, because the ServerApp never sends its model"
    yield "all members get the last aggregate; what the ServerApp then does to it, such as adding noise, stays here"
    yield "this site runs the ServerApp too, and keeps all models until that ends"


def _format_plan(plan: Plan) -> str:
    """Return JSON with one line for each round, for those who review it."""
    head = "".join(f"{json.dumps(key)}: {json.dumps(value)},\n" for key, value in plan.items() if key != "rounds")
    return f'{{\n{head}"rounds": [\n' + ",\n".join(map(json.dumps, plan["rounds"])) + "\n]}\n"


def _render(name: str, plan: Plan, min_sites: int, target: Target) -> str:
    names = [*plan["metrics"].values()]
    watch = next((each for each in ("loss", "accuracy", *names) if each in names), "loss")
    watch = watch.replace("average precision", "average_precision")
    is_builtin = watch in ("loss", "accuracy", "f1", "auroc", "average_precision")
    rate, momentum = plan["server_learning_rate"], plan["momentum"]
    step = pair("strategy", "fedavgm") + pair("server_learning_rate", rate) + pair("momentum", momentum)
    needs_quorum = max(MIN_UPDATES, target.members // 2 + 1) < min_sites <= target.members
    return "".join(
        [
            render_head(name, target),
            pair("name", FLOWER_TASK),
            comment("The app has all hyperparameters. To change one, run study new again."),
            "\n[rounds]\n",
            pair("last", len(plan["rounds"]) - 1, "as in the app"),
            pair("watch", watch, "selects the best model; Flower's is the latest"),
            "" if is_builtin else pair("better", "lower" if _ERROR_METRIC.search(watch) else "higher", "check this"),
            pair("quorum", min_sites, "the strategy's minimum number of nodes") if needs_quorum else "",
            pair("interval_s", 0.0, "the minimum time between two rounds"),
            pair("deadline_s", 3600.0, "how long a round waits for a slow site"),
            pair("grace_s", 120.0, "and for one that is down"),
            "\n[aggregation]\n",
            step * ((rate, momentum) != (1, 0)),
            pair("most_drop", 1.0, "no automatic rollback, as in Flower"),
            "\n[privacy]\n",
            render_privacy(target, has_norms=True),
        ]
    )
