"""Status fixtures for the states that the console must explain: a cluster that is healthy or has one fault."""

import math
import time
from collections.abc import Callable, Sequence

import msgspec

from appliance.common.absence_reasons import ABSENCE_TEXTS, Absence, format_names
from appliance.common.errors import OperatorError
from appliance.common.fault_registry import Fault
from appliance.common.ids import Monotonic, compute_digest
from appliance.common.routes import Route
from appliance.node.status.diagnostics import FirstSeenTracker, diagnose
from appliance.protocol.model_metadata import Gain, MetricName, Metrics
from appliance.sdk.views.models import EvaluationView, LineageEntry, LocalEvaluationView, ModelView, SiteResultView
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import CertificateView, DiskView, EventView, NetworkView, NodeView, Status
from appliance.sdk.views.studies import ParticipationView, SiteView, StallView, StudyPhase, StudyView
from tests.unit.node.api.entries import entry, with_state

NODES = ("node0", "node1", "node2", "node3", "node4")
DAY = 86_400.0
MODELS = 64
LATE_VERSIONS = {31, 32, 51}
ERROR_METRIC = "error in euros"


def classification_metrics(version: int) -> Metrics:
    """Return the metrics of a converging model, with realistic noise."""
    noise = 0.006 * math.sin(version * 2.3) + 0.004 * math.sin(version * 5.1)
    accuracy = 0.962 - 0.42 * math.exp(-version / 9) + noise
    return Metrics(
        accuracy=accuracy,
        loss=2.1 * math.exp(-version / 11) + 0.13 - noise,
        samples=12_000,
        f1=accuracy - 0.012,
        auroc=min(0.999, accuracy + 0.021),
        average_precision=accuracy - 0.03,
        calibration_error=0.02 + 0.1 * math.exp(-version / 8),
    )


def _local_evaluation() -> LocalEvaluationView:
    """Return the local evaluation of a site with 2,400 samples that benefits from federation."""
    federated = msgspec.structs.replace(classification_metrics(MODELS - 2), samples=2400)
    local_only, personalized = (
        msgspec.structs.replace(federated, accuracy=federated.accuracy + delta) for delta in (-0.031, 0.004)
    )
    return LocalEvaluationView(
        MODELS - 2, federated, Gain("sha256:" + 64 * "a", federated, local_only, personalized, saved=0.08, error=0.02)
    )


def regression_metrics(version: int) -> Metrics:
    """Return the metrics of a regression task: a custom error, where lower is better."""
    error = 1300.0 + 60.0 * abs(version - 40) ** 0.5
    return Metrics(0.0, error / 30, 12_000, own={ERROR_METRIC: error})


def lineage(models: int = MODELS, metrics: Callable[[int], Metrics] = classification_metrics) -> list[LineageEntry]:
    """Return a lineage under three leaders whose newest model is 12 s old; node3 was late three times."""
    now = time.time()
    return [
        msgspec.structs.replace(
            entry(version),
            term=1 if version < 20 else 2 if version < 45 else 5,
            leader="node4" if version < 20 else "node1" if version < 45 else "node2",
            study_round=version or None,
            updates=4 if version in LATE_VERSIONS else 5,
            metrics=None if version == models - 1 else metrics(version),
            committed_at=now - 12.0 - 31.0 * (models - 1 - version),
            absent={"node3": ABSENCE_TEXTS["late"]} if version in LATE_VERSIONS else {},
        )
        for version in range(models)
    ]


def events() -> list[EventView]:
    """Return the events of the last few hours."""
    now = time.time()
    texts_by_age = {
        30_000: "node1 starts the study digits",
        29_990: "node0 approves the study digits",
        29_900: "node3 approves the study digits",
        21_000: "node4 leads term 1",
        17_500: "node3 is missing: it did not finish in time.",
        17_000: "Resolved: node3 is missing: it did not finish in time.",
        14_000: "node4's period ended: node1 leads term 2",
        12_500: "node2 pauses the study digits",
        12_400: "node2 resumes the study digits",
        11_000: "node2 leads term 5, after node1",
    }
    return [EventView(now - ago, text) for ago, text in texts_by_age.items()]


def study(
    name: str = "digits",
    state: StudyPhase = "training",
    text: str = "trains: round 64",
    *,
    version: int | None = MODELS - 1,
    undecided: tuple[str, ...] = (),
    refused: tuple[str, ...] = (),
    lacks: int = 0,
    watch: MetricName = "accuracy",
    **changes: object,
) -> StudyView:
    """Return a study as a node shows it."""
    decisions = (("not approved by", undecided), ("refused by", refused))
    view = StudyView(
        name=name,
        state=state,
        text=text,
        round=version,
        study_round=None if version is None else version + 1,
        model=None if version is None else ModelView(version, compute_digest(name.encode()), None, None, 12.0),
        metrics=classification_metrics(version - 1) if version else None,
        best=None,
        sites={
            **dict.fromkeys(NODES, SiteView("waiting")),
            **dict.fromkeys(undecided, SiteView.missing("approval")),
            **dict.fromkeys(refused, SiteView.missing("refused")),
        },
        watch=watch,
        approvals="; ".join(f"{words} {format_names(nodes)}" for words, nodes in decisions if nodes),
        lacks=lacks,
        age_s=7400.0,
        trained_rounds=version or 0,
    )
    return with_state(view, **changes)


def error_fault(area: str, text: str) -> Fault:
    return Fault.from_error(area, OperatorError(text))


def healthy(faults: Sequence[Fault] = (), **changes: object) -> Status:
    """Return the status of node0 in a cluster of five that node2 leads, with a round under way."""
    now = time.time()
    status = Status(
        node="node0",
        role="follower",
        term=5,
        leader="node2",
        participant="active",
        aggregator="inactive",
        round=MODELS,
        study_round=MODELS,
        model=ModelView(MODELS - 1, compute_digest(b"head"), None, None, 12.0),
        peers=dict.fromkeys(NODES[1:], "up"),
        period_left_s=None,
        ready=True,
        version="0.1.0",
        summary=f"follower of node2 in term 5, round {MODELS}, 4/4 peers up",
        progress=1.0,
        update=None,
        waiting=[],
        turns={"node2": 1},
        reply_keys_ready=8,
        certificate=CertificateView(now + 340 * DAY, 340.0, now + 3000 * DAY),
        uptime_s=9000.0,
        network=NetworkView({}, {}, {}),
        faults=[f"{fault.area}: {fault.text}" for fault in faults],
        fault_areas=[fault.area for fault in faults],
        judged=EvaluationView(MODELS - 2, classification_metrics(MODELS - 2)),
        here=_local_evaluation(),
        best=EvaluationView(MODELS - 2, classification_metrics(MODELS - 2)),
        sites={**{node: SiteView("finished") for node in NODES}, "node3": SiteView("training")},
        at=now,
        leader_since_s=11_000.0,
        disk=DiskView(40 * 10**9, 100 * 10**9),
        studies=[study()],
        study="digits",
        cluster="hospitals",
    )
    status = msgspec.structs.replace(status, **changes)
    if "voters" not in changes:
        status = msgspec.structs.replace(status, voters=sorted((status.node, *status.peers)))
    if "nodes" not in changes:
        status = msgspec.structs.replace(status, nodes={node: node_view(node) for node in status.voters})
    return with_diagnostics(status, faults=faults)


def node_view(node: str, **changes: object) -> NodeView:
    """Return a node's report on its host."""
    number = sum(map(ord, node)) % 200
    view = NodeView(
        address=f"10.0.0.{number}:7000",
        cluster="hospitals",
        version="0.1.0",
        disk=DiskView((20 + number) * 10**9, 400 * 10**9),
        certificate_expires_in_days=300.0 + number,
        clock_ahead_s=0.1,
        is_service=True,
    )
    return msgspec.structs.replace(view, **changes)


def with_diagnostics(status: Status, began_s_ago: float = 740.0, faults: Sequence[Fault] = ()) -> Status:
    """Return the status with diagnostics, and with problems that began ``began_s_ago`` seconds ago."""
    tracker = FirstSeenTracker()
    tracker.add_durations(diagnose(status, faults), Monotonic(0.0))
    return tracker.add_durations(diagnose(status, faults), Monotonic(began_s_ago))


def missing(absence: Absence, node: str = "node4") -> Status:
    """Return a cluster in which one site does not contribute."""
    return healthy(sites={**healthy().sites, node: SiteView.missing(absence)})


def _down(*nodes: str, **changes: object) -> Status:
    peers = {peer: "down" if peer in nodes else "up" for peer in NODES[1:]}
    sites = {node: SiteView.missing("down") if node in nodes else SiteView("finished") for node in NODES}
    return healthy(peers=peers, sites=sites, **changes)


def _certificate(days: float) -> Status:
    now = time.time()
    return healthy(certificate=CertificateView(now + days * DAY, days, now + 3000 * DAY))


def _idle(*studies: StudyView) -> Status:
    """Return a cluster in which no round is open."""
    return healthy(studies=list(studies), sites=dict.fromkeys(NODES, SiteView("waiting")))


def _side_by_side() -> Status:
    loans = study("loans", text="is training: round 64; node1 is busy with digits")
    loans = msgspec.structs.replace(loans, sites={**loans.sites, "node1": SiteView("waiting", busy_with="digits")})
    nodes = {name: msgspec.structs.replace(node, training="loans") for name, node in healthy().nodes.items()}
    nodes["node1"] = msgspec.structs.replace(nodes["node1"], training="digits")
    return healthy(studies=[study(text="is training: round 64"), loans], nodes=nodes)


def _queue() -> Status:
    """One study of each kind, in the order in which they were started."""
    finished = [
        study(f"trial-{number}", "finished", "finished: it has trained 20 rounds", version=20) for number in range(7)
    ]
    return healthy(
        studies=[
            *finished,
            study(refused=("node4",)),
            study("mortgages", "waiting", "is queued", version=None, undecided=("node1", "node3")),
            study(
                *("readmission-within-30-days", "waiting", "is waiting for approvals: it has 1 of 3"),
                version=None,
                undecided=("node0", "node1", "node3"),
                refused=("node4",),
                lacks=2,
                watch="auroc",
            ),
            study("sepsis", "paused", "paused: an operator at node1 paused it", version=41, watch="auroc"),
        ],
        sites={**healthy().sites, "node4": SiteView.missing("refused")},
    )


def _first_approvals() -> Status:
    text = "is waiting for approvals: it has 1 of 3"
    waiting = study("mortgages", "waiting", text, version=None, undecided=("node0", "node1", "node3", "node4"), lacks=2)
    return _without_a_model(studies=[waiting])


def _without_a_model(**changes: object) -> Status:
    return healthy(model=None, judged=None, best=None, sites={}, round=0, study_round=None, study=None, **changes)


def _regression() -> Status:
    """A regression task that monitors a custom metric."""
    newest, best = (EvaluationView(version, regression_metrics(version)) for version in (62, 40))
    training = study(metrics=newest.metrics, best=best, watch=ERROR_METRIC, better="lower")
    paused = study("sepsis", "paused", "paused: an operator at node1 paused it", metrics=Metrics(0.0, 0.31049, 900))
    changes = {"judged": newest, "best": best, "here": None, "watch": ERROR_METRIC, "better": "lower"}
    return healthy(studies=[training, paused], **changes)


def _hospitals() -> Status:
    """Twelve sites with long names."""
    cities = ("berlin", "lyon", "porto", "graz", "turin", "malmoe", "ghent", "brno", "riga", "cork", "basel", "split")
    names = [f"{city}-university-hospital-1" for city in cities]
    sites = {**dict.fromkeys(names, SiteView("finished")), names[3]: SiteView.missing("late")}
    return healthy(node=names[0], leader=names[2], peers=dict.fromkeys(names[1:], "up"), sites=sites)


def _site_results() -> Status:
    """Shared site metrics, with one faulty site."""
    rows = dict(zip(NODES, (24_000, 6200, 3100, 950, 4800), strict=True))
    results = {
        node: SiteResultView(
            count, count / sum(rows.values()), Metrics(0.95 - index / 100, 0.2, count // 4), 1.4, False
        )
        for index, (node, count) in enumerate(rows.items())
    }
    results["node3"] = msgspec.structs.replace(
        results["node3"], metrics=Metrics(0.04, 6.1, 237), norm=152.2, limited=True
    )
    description = (
        "The metrics of node3 stand apart in digits: for version 62 it reports an accuracy of 4 %, and the other sites "
        "about 94 %."
    )
    problem = ProblemView("metrics-outlier", description, "Ask its operator to check its data.", "", "node3", "digits")
    notes = ["The data of node0 changed after round 12."]
    best = EvaluationView(62, classification_metrics(62))
    view = study(best=best, site_results=results, site_results_version=62, problems=[problem], notes=notes)
    return healthy(studies=[view])


def _left_out() -> Status:
    participation = dict.fromkeys(NODES, ParticipationView(63, 63))
    participation["node3"] = ParticipationView(63, 0, absences={"late": 60, "down": 3}, left_out="late")
    return healthy(studies=[study(participation=participation)])


SCENES: dict[str, Callable[[], Status]] = {
    "healthy": healthy,
    "left-out": _left_out,
    "leader-killed": lambda: _down("node2", leader=None, role="candidate", ready=False, leader_since_s=1.2),
    "no-election": lambda: healthy(leader=None, role="candidate", ready=False, leader_since_s=47.0),
    "node-down": lambda: _down("node3"),
    "node-stopped": lambda: missing("stopped"),
    "task-failed": lambda: missing("task"),
    "disk-full": lambda: missing("disk"),
    "certificate": lambda: _certificate(12.4),
    "minority": lambda: _down(
        "node1", "node2", "node4", leader=None, role="follower", ready=False, leader_since_s=95.0
    ),
    "closed-sites": lambda: healthy(
        network=NetworkView(
            {}, {}, {}, routes={"node1": Route(kind="direct"), "node4": Route(kind="relayed", relays=("node1",))}
        )
    ),
    "not-approved": lambda: missing("approval"),
    "hours": lambda: missing("hours"),
    "own-fault": lambda: healthy(faults=[error_fault("training", "the data of this site has no column income")]),
    "first-start": lambda: _without_a_model(studies=[], is_beginning=True, leader_since_s=2.0),
    "no-study": lambda: _without_a_model(studies=[]),
    "first-approvals": _first_approvals,
    "queue": _queue,
    "side-by-side": _side_by_side,
    "regression": _regression,
    "paused": lambda: _idle(study(state="paused", text="paused: an operator at node1 paused it")),
    "all-finished": lambda: _idle(study(state="finished", text="finished: it has trained 63 rounds")),
    "hospitals": _hospitals,
    "site-results": _site_results,
    "stalled": lambda: healthy(studies=[study(stall=StallView(1500.0, ["node3"]))]),
    "removed": lambda: healthy(is_member=False, leader=None, ready=False, peers=dict.fromkeys(NODES[1:], "down")),
    "two-down": lambda: _down("node3", "node4"),
}
