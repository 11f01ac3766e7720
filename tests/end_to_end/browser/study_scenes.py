"""Fake nodes whose studies have lineages and settings, for the pages of studies and comparisons."""

import math
import time
from collections.abc import Callable

import numpy as np
from msgspec.structs import replace

from appliance.common.ids import StudyName, compute_digest
from appliance.protocol.guarantee import AS_REPORTED
from appliance.protocol.model_metadata import ROC_SCALE, ROC_STEPS, ClassResults, Metrics, ResidualBin
from appliance.protocol.settings import Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Amends, Study
from appliance.sdk.methods.revisions import summarize_revisions
from appliance.sdk.views.amendments import AmendmentView, RevisionView
from appliance.sdk.views.data import DataView
from appliance.sdk.views.models import EvaluationView, LineageEntry, ModelView, SiteResultView
from appliance.sdk.views.studies import ParticipationView, ResidualsView, SiteView, StudyDetails, StudyView
from appliance.study_setup.study_file import render_study
from tests.end_to_end.browser import scenes
from tests.unit.node.api import results
from tests.unit.node.api.entries import LOANS, entry
from tests.unit.node.api.fake import FakeNode
from tests.unit.node.api.summaries import score_histograms, scored_metrics, summary_of

MARKUP = "<img src=x onerror=\"document.title='taken'\">"
SCRIPT_END = "</script><script>document.title='taken'</script><!--"
LONG_NAME = "readmission_within_thirty_days_of_discharge_from_intensive_care"
SHARED = Privacy("sum", site_metrics="shared")
COSTS = Study(
    "costs",
    task=TaskSettings("tabular", "claims", options={"label": "cost", "numbers": ["age"], "calibrate": True}),
    rounds=Rounds(watch="RMSE"),
)


class StudiesNode(FakeNode):
    """A fake node with a lineage for each study. It records the length of each lineage that it returns."""

    def __init__(self) -> None:
        super().__init__()
        self.entries, self.events = [], scenes.events()
        self.lineage_reads: list[int] = []

    def lineage(self, newest: int = 0, study: StudyName | None = None, version=None) -> list[LineageEntry]:
        entries = [each for each in self.entries if each.study == (study or self.state.study)][-newest:]
        self.lineage_reads.append(len(entries))
        return entries

    def put(self, study: Study, entries: list[LineageEntry], details: dict | None = None, **changes: object) -> None:
        """Add or replace a study. ``changes`` apply to its view, and ``details`` to its details."""
        self.remove(study.name)
        self.entries += [replace(each, study=study.name) for each in entries]
        view = _view(study, entries, changes)
        described = StudyDetails(view, study, study.digest, "node1", time.time() - view.age_s, file=render_study(study))
        self.details.append(replace(described, **{"classes": study.task.options.get("classes", []), **(details or {})}))
        self.publish()

    def remove(self, name: StudyName) -> None:
        self.entries = [each for each in self.entries if each.study != name]
        self.details = [each for each in self.details if each.study.name != name]
        self.publish()

    def publish(self, **changes: object) -> None:
        views = [each.view for each in self.details]
        current = next((view for view in views if view.state == "training"), views[0] if views else None)
        self.state = scenes.healthy(
            studies=views, study=current and current.name, model=current and current.model, here=None, **changes
        )


def _view(study: Study, entries: list[LineageEntry], changes: dict) -> StudyView:
    metric = study.rounds.monitored_metric
    evaluated = [each for each in entries if each.metrics]
    sign = 1 if metric.better == "higher" else -1
    best = max(evaluated, key=lambda each: sign * metric.get_value(each.metrics), default=None)
    trained = sum(each.study_round is not None for each in entries)
    defaults = {
        "state": "finished",
        "text": f"finished: it has trained {trained} rounds",
        "version": None,
        "model": ModelView(entries[-1].version, entries[-1].digest, None, None, 12.0) if entries else None,
        "metrics": evaluated[-1].metrics if evaluated else None,
        "best": best and EvaluationView(best.version, best.metrics),
        "watch": metric.name,
        "better": metric.better,
        "needs": 3,
        "study_round": trained + 1,
        "trained_rounds": trained,
        "max_rounds": study.rounds.last,
    }
    return scenes.study(study.name, **(defaults | changes))


def history(rounds: int, metrics: Callable[[int], Metrics | None], rollback_after: int = 0) -> list[LineageEntry]:
    """Return the initial model, the result of a statistics round, and a model for each round."""
    steps: list[dict] = [{"updates": 0}, {"metrics": metrics(0)}]
    for number in range(1, rounds + 1):
        training_s, waiting_s = 20 + 3 * math.sin(number), 30.0 * (number % 9 == 0)
        times = {"training_s": training_s, "transfer_s": 5.0, "waiting_s": waiting_s}
        steps.append({"study_round": number, "metrics": metrics(number), "duration_s": sum(times.values()), **times})
        if number == rollback_after:
            steps.append({"rolled_back_to": number, "because": "the loss diverged", "metrics": metrics(number - 1)})
    return [
        entry(version, **{"updates": 5, "round": 100 + version, "committed_at": 1.79e9 + 30 * version, **step})
        for version, step in enumerate(steps)
    ]


ROC = tuple(round(ROC_SCALE * (step / ROC_STEPS) ** 0.3) for step in range(ROC_STEPS + 1))


def binary(number: int) -> Metrics:
    by_class = ClassResults((800, 200), (810, 190), (760, 150), (0.93, 0.93))
    return replace(
        scenes.classification_metrics(number),
        samples=1000,
        usual=0.8,
        sensitivity=0.75,
        specificity=0.95,
        by_class=by_class,
        roc=ROC,
    )


def regression(number: int) -> Metrics:
    error = 900 + 2000 * math.exp(-number / 4)
    return Metrics(0.0, error / 3000, 640, own={"R2": 1 - (error / 2900) ** 2, "RMSE": error})


def diverging(number: int) -> Metrics:
    return replace(binary(number), loss=1e15, accuracy=0.5, auroc=0.5) if number == 12 else binary(number)


def site_results(sites) -> dict[str, SiteResultView]:
    return {
        site: SiteResultView(900 + index, 1 / len(sites), scenes.classification_metrics(20 + index), 1.4, False)
        for index, site in enumerate(sites)
    }


def typical() -> StudiesNode:
    """A study that trains and had a rollback, two finished ones, and one in each other state."""
    node, loans = StudiesNode(), replace(LOANS, privacy=SHARED, rounds=Rounds(last=30, watch="auroc"))
    bins = [ResidualBin(64, 500.0 * step, 40.0 * (step - 5), 100.0 * step) for step in range(1, 11)]
    node.put(COSTS, history(15, regression), {"residuals": ResidualsView(16, bins)})
    slow = replace(loans, name="loans-slow", training=Training(learning_rate=0.0001), privacy=Privacy("sum"))
    node.put(slow, history(30, lambda number: binary(number // 2)))
    node.put(
        loans,
        history(20, diverging, rollback_after=12),
        state="training",
        text="is training: round 21 of 30",
        left_s=310.0,
        undecided=("node3",),
        refused=("node4",),
        site_results=site_results(scenes.NODES[:3]),
        site_results_version=21,
    )
    queue = {"state": "waiting", "text": "is waiting for loans", "behind": ["loans"]}
    node.put(replace(loans, name="queued"), [], **queue, command="p2pfl-node study pause loans")
    node.put(replace(loans, name="silent"), history(5, lambda _: None))
    evaluation = replace(loans, name="audit", rounds=Rounds(last=0, watch="auroc"))
    node.put(evaluation, [entry(0, metrics=binary(30))], only_judges=True, text="finished: it is evaluated")
    private = replace(loans, name="private", privacy=Privacy("sum", epsilon=3.0))
    node.put(private, history(4, scenes.classification_metrics), epsilon=1.234, epsilon_note=AS_REPORTED)
    return node


def extreme() -> StudiesNode:
    """Values that are hard to plot, and text that is hard to display."""
    node = StudiesNode()
    losses = {
        "constant": lambda _: 0.5,
        "zero": lambda _: 0.0,
        "diverged": lambda number: 0.7 if number < 3 else 1e15,
        "one-point": lambda number: 0.3 if number == 1 else None,
        "tiny-steps": lambda number: 1234.5 + number * 1e-9,
    }
    for name, loss in losses.items():

        def metrics(number: int, loss=loss) -> Metrics | None:
            value = loss(number)
            return None if value is None else Metrics(1.0, value, 10, own={"R2": -value, "constructor": value})

        node.put(Study(name, rounds=Rounds(watch="loss")), history(1 if name == "one-point" else 10, metrics))
    task = TaskSettings("tabular", options={"label": MARKUP, "classes": [MARKUP, "x" * 200]})
    entries = history(3, lambda number: replace(binary(number), own={MARKUP[:30]: 1.0}), rollback_after=3)
    entries[-1] = replace(entries[-1], because=MARKUP)
    node.put(Study(LONG_NAME, description=MARKUP, task=task), entries, state="training", notes=[MARKUP])
    return node


def large() -> StudiesNode:
    """10,000 versions, 40 sites and 100 classes."""
    node, sites = StudiesNode(), [f"university-hospital-{number}" for number in range(40)]
    by_class = ClassResults((100,) * 100, (100,) * 100, tuple(range(100)), (0.9,) * 100)

    def metrics(number: int) -> Metrics:
        return replace(scenes.classification_metrics(number / 200), by_class=by_class, roc=ROC)

    states = dict.fromkeys(sites, SiteView("finished"))
    entries = [replace(each, digest=compute_digest(b"")) for each in history(9998, metrics)]
    results = {"site_results": site_results(sites), "site_results_version": 9999}
    node.put(Study("digits", privacy=SHARED), entries, state="training", sites=states, **results)
    node.publish(node=sites[0], leader=sites[1], peers=dict.fromkeys(sites[1:], "up"), sites=states)
    return node


def validated() -> StudiesNode:
    """Studies with external sites: a usual one, one with 1 % events at 40 sites, and one with hostile text."""
    node = StudiesNode()
    options = {
        "label": "died",
        "classes": ["no", "yes"],
        "numbers": ["age", "creatinine", "bmi"],
        "categories": {"admission": ["planned", "urgent", "emergency"], "diagnosis": 64},
        "expect": {"age": {"unit": "years", "from": 18, "to": 110}, "creatinine": {"unit": "mg/dL"}},
        "where": {"age": {"from": 18}},
        "split": {"group": "patient"},
    }
    _put_validated(node, "mortality", options, {"east": 1200, "north": 2100, "south": 640}, {"uni": 800}, center=-1.8)

    hospitals = {f"university-hospital-{number}": 3000 + 97 * number for number in range(40)}
    internal, external = dict(list(hospitals.items())[:34]), dict(list(hospitals.items())[34:])
    wide = {"label": "died", "classes": ["no", "yes"], "numbers": [f"laboratory_value_{index}" for index in range(200)]}
    _put_validated(node, "rare", wide, internal, external, center=-5.3)

    hostile = {
        "label": "=1+1",
        "classes": [MARKUP, SCRIPT_END],
        "numbers": ["@SUM(A1)", "x" * 200],
        "categories": {"<!--<script>": [SCRIPT_END, "a\u2028b"]},
    }
    _put_validated(node, "hostile", hostile, {"east": 500}, {"uni": 400}, center=-1.0, description=SCRIPT_END)
    return node


def _put_validated(node, name, options, internal, external, center, description="Death within 30 days") -> None:
    """Add a finished study. ``internal`` and ``external`` have the rows by site; the latter have more events."""
    histograms = {site: score_histograms(rows, center) for site, rows in internal.items()}
    histograms |= {site: score_histograms(rows, center, miscalibration=0.6) for site, rows in external.items()}
    groups = {
        "internal": scored_metrics(sum(histograms[site] for site in internal)),
        "external": scored_metrics(sum(histograms[site] for site in external)),
    }
    pooled = scored_metrics(sum(histograms.values()))
    total = sum(internal.values())
    reports = {
        site: SiteResultView(4 * internal.get(site, 0), internal.get(site, 0) / total, scored_metrics(each), 1.4, False)
        for site, each in histograms.items()
    }

    study = Study(
        name,
        description=description,
        initial="/home/analyst/pilot.safetensors",
        task=TaskSettings("tabular", "admissions", options=options),
        rounds=Rounds(last=20, watch="auroc", validation_only=tuple(external)),
        privacy=replace(SHARED, site_calibration="shared"),
    )
    shared_notes = ["The data of east changed after round 3."]
    node.put(
        study,
        history(20, lambda number: replace(pooled, auroc=pooled.auroc - 0.2 * (1 - number / 20) ** 4)),
        {"residuals": ResidualsView(21, [ResidualBin(64, 98765.0, 1.0, 1.0)]), "initial_model": compute_digest(b"")},
        sites=dict.fromkeys(histograms, SiteView("finished")),
        validation_only=list(external),
        site_results=reports,
        site_results_version=21,
        participation={site: ParticipationView(20, 20, trains=site in internal) for site in histograms},
        notes=[*shared_notes, "This site's data changed; see /srv/admissions.csv."],
        shared_notes=shared_notes,
    )
    node.summaries[name] = summary_of(node.details[-1].view, groups, event=options["classes"][1])


def script_metrics(number: int, site: int = -1) -> Metrics:
    """Return the metrics of a script that overfits. Site 2 hardly learns, and -1 stands for all sites."""
    decay = math.exp(-number / 4)
    if site == 2:
        decay = 0.9
    loss = 0.4 + 1.6 * decay + 0.01 * number + 0.1 * math.sin(7 * site)
    return Metrics(0.9 - 0.6 * decay + 0.05 * math.sin(5 * site), loss, 120, own={"train loss": 0.05 + 1.9 * decay})


def with_sites(entries: list[LineageEntry], sites, versions) -> list[LineageEntry]:
    """Add the sites' results to some versions."""

    def reports(number: int) -> dict[str, SiteResultView]:
        return {
            site: SiteResultView(480, 1 / len(sites), script_metrics(number, index), 1.4, False)
            for index, site in enumerate(sites)
        }

    return [
        replace(each, sites=reports(each.study_round or 0)) if each.version in versions else each for each in entries
    ]


def scripts() -> StudiesNode:
    """Scripts with a training loss: at 3 sites, at 40 sites whose early results are dropped, and without sharing."""
    node, entries = StudiesNode(), history(20, script_metrics)
    study = Study("three", task=TaskSettings("script"), rounds=Rounds(last=30, watch="loss"), privacy=SHARED)
    node.put(study, with_sites(entries, scenes.NODES[:3], range(1, 22)), state="training")

    hospitals = [f"university-hospital-{number}" for number in range(40)]
    node.put(replace(study, name="forty"), with_sites(entries, hospitals, [3, *range(17, 22)]), state="paused")
    node.put(replace(study, name="pooled", privacy=Privacy("sum"), rounds=Rounds(watch="accuracy")), entries)
    return node


def sweep() -> StudiesNode:
    """A script with three learning rates, of which one is far worse; one run at other sites; and one that waits."""
    node = StudiesNode()
    for name, rate, overlap, sites in (
        ("fast", "0.1", 0, "abc"),
        ("slow", "0.001", 14, "abc"),
        ("base", "0.01", 1, "abc"),
        ("fewer", "0.01", 0, "ab"),
    ):
        positives, negatives = score_histograms(100 * len(sites), center=0.0)
        final = scored_metrics(np.array([positives, np.roll(negatives, overlap - 8)]))
        entries = history(10, lambda number, final=final: replace(final, auroc=final.auroc - (10 - number) ** 2 / 500))
        data = DataView(validation_set={"split": None, "sites": sites})
        node.put(_swept(name, "--lr", rate), entries, data=data)
    node.put(_swept("next", "--lr=0.3", "--note", MARKUP), [], state="waiting", text="is waiting for approvals")
    return node


def _swept(name: str, *arguments: str) -> Study:
    options = {"script": "train.py", "arguments": ["--epochs", "10", *arguments]}
    task = TaskSettings("script", "heart", options=options, bundle=compute_digest(b"code"))
    return Study(name, task=task, rounds=Rounds(last=10, watch="auroc"))


def special() -> StudiesNode:
    """A study whose metrics have noise, and one with two revisions and a pending third."""
    node = StudiesNode()
    _put_noisy(node)
    _put_amended(node)
    return node


def _put_noisy(node: StudiesNode) -> None:
    def metrics(number: int) -> Metrics:
        exact = scenes.classification_metrics(number)
        return Metrics(exact.accuracy + 0.02 * math.sin(5 * number), exact.loss, exact.samples)

    margins = {"accuracy": 0.04, "loss": 0.08}
    entries = history(12, metrics)
    entries[1:] = [replace(each, margins=margins) for each in entries[1:]]
    node.put(
        replace(LOANS, name="noisy", privacy=Privacy("sum", epsilon=3.0), rounds=Rounds(last=12)),
        entries,
        best=EvaluationView(entries[-1].version, entries[-1].metrics, margins=margins),
        margins=margins,
        epsilon=2.987,
    )


def _put_amended(node: StudiesNode) -> None:
    first = replace(_swept("amended", "--lr", "0.1"), rounds=Rounds(last=6, watch="loss"))
    second = replace(
        _swept("amended", "--lr", "0.01", "--scheduler", "cosine"),
        rounds=Rounds(last=12, watch="loss"),
        amends=Amends(revision=2, first=first.digest, previous=first.digest),
    )
    common = {"by": "node0", "at": 1.79e9, "trained_sites": list(scenes.NODES[:3])}
    revisions = [
        RevisionView(number=1, study=first, digest=first.digest, base_version=0, first_round=1, last_round=6, **common),
        RevisionView(
            number=2, study=second, digest=second.digest, base_version=7, first_round=7, last_round=12, **common
        ),
    ]
    pending = AmendmentView(
        revision=3,
        digest=LOANS.digest,
        by="node0",
        at=time.time() - 600,
        approved_by=["node0"],
        refused_by=["node1"],
        undecided=["node2"],
        lacks=0,
        notes={"node1": "Our ethics board has not approved the additional columns."},
        text="revision 3 waits for node2",
    )

    entries = history(12, script_metrics)
    entries[8:] = [replace(each, revision=2) for each in entries[8:]]
    notes = list(summarize_revisions(revisions).values())
    node.put(
        second,
        entries,
        {"revisions": revisions},
        revision=2,
        amendment=pending,
        data=DataView(amended_at={7: 2}),
        notes=notes,
        shared_notes=notes,
    )


def analyses() -> StudiesNode:
    """Two finished trainings, and after them analyses in each state."""
    node = StudiesNode()
    node.put(LOANS, history(5, binary))
    node.put(replace(LOANS, name="loans-2"), history(6, binary))
    results.add_analysis(node, "extreme", results.EXTREME)
    results.add_analysis(node, "failed", {}, "there are fewer than 10 rows")
    results.add_analysis(node, "breast", results.TYPICAL)
    node.publish()
    return node


NODES: dict[str, Callable[[], StudiesNode]] = {
    "typical": typical,
    "extreme": extreme,
    "large": large,
    "validated": validated,
    "scripts": scripts,
    "sweep": sweep,
    "special": special,
    "analyses": analyses,
}


def withhold_total(node: StudiesNode, name: StudyName) -> None:
    """Withhold all figures but the internal ones, as for an external site with few events."""

    def withheld(result):
        if result.role == "internal":
            return result
        return replace(result, events=None, estimates={}, calibration=[], is_withheld=True)

    summary = node.summaries[name]
    groups = [withheld(group) for group in summary.groups]
    node.summaries[name] = replace(summary, groups=groups, by_site=[withheld(site) for site in summary.by_site])
