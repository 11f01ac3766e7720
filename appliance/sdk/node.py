"""This machine's node in Python, for notebooks and scripts.

node = Node()
node.start("mortgages.toml")
for model in node.watch("mortgages"):
    print(model["version"], model["accuracy"])
weights = node.weights("mortgages")
"""

import logging
import os
import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

import msgspec

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.metrics import KNOWN, MetricSpec
from appliance.common.model_metadata import Metrics
from appliance.config.config import DEFAULT_PATH, load
from appliance.config.study_file import load_study, read_initial, study_of
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry, StudyDetails, StudyView
from appliance.protocol.requests import SetStudyState
from appliance.sdk import approval
from appliance.site.client import network_in

# Studies and models as rows of a table: flat, with plain values, for example for pandas.


Row = dict[str, Any]
"""Numbers, texts, datetimes with a time zone, and None."""


def model_row(entry: LineageEntry) -> Row:
    """Return a model's entry in the lineage as a row."""
    facts = msgspec.structs.asdict(entry)
    del facts["metrics"]
    return {
        "study": facts.pop("study"),
        "version": facts.pop("version"),
        **_figures(entry.metrics),
        **facts,
        "absent": "; ".join(f"{node}: {reason}" for node, reason in entry.absent.items()),
        "committed_at": datetime.fromtimestamp(entry.committed_at, UTC),
    }


def study_row(found: StudyDetails) -> Row:
    """Return a study's state, and how good its best model is, as a row."""
    view, best = found.view, found.view.best
    return {
        "study": view.name,
        "state": view.state,
        "newest": None if view.model is None else view.model.version,
        "best": None if best is None else best.version,
        **_figures(None if best is None else best.metrics),
        "epsilon": view.epsilon,
        "text": "; ".join(filter(None, (view.text, view.approvals))),
        "description": found.study.description,
        "started_by": found.by,
        "started_at": datetime.fromtimestamp(found.at, UTC),
        "digest": found.study.digest,
    }


def _figures(metrics: Metrics | None) -> Row:
    """Return the metrics that every study has, then the task's own ones, which may have any names."""
    known = {
        name: None if metrics is None else MetricSpec(name, better).value_of(metrics) for name, better in KNOWN.items()
    }
    own = {} if metrics is None else {f"own.{name}": value for name, value in metrics.own.items()}
    return {**known, **own, "held_out": None if metrics is None else metrics.samples}


LOOK_S = 0.5

log = logging.getLogger(__name__)


class Node:
    """This machine's node, as its operator sees it: what ``p2pfl-node study`` does.

    Every method raises OperatorError, in one sentence, if it can't be done; NodeGoneError if the node does not answer.
    """

    def __init__(self, config: Path | str | None = None) -> None:
        """``config``: the node's configuration; by default the one in P2PFL_CONFIG, or the installed node's."""
        self._file = Path(config or os.environ.get("P2PFL_CONFIG") or DEFAULT_PATH)
        self._api = NodeApi(load(self._file).state)

    def studies(self) -> list[Row]:
        """Return a row for each study: its state, and how good its best model is."""
        return [study_row(found) for found in self._api.studies()]

    def models(self, study: str) -> list[Row]:
        """Return a row for each model of a study, the oldest first."""
        return [model_row(entry) for entry in self._api.lineage(study)]

    def settings(self, study: str) -> dict[str, Any]:
        """Return a study file's whole content, with all defaults. Change its name, and ``start`` accepts it."""
        found: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(self._api.study(study).study))
        return found

    def start(self, study: Path | str | Mapping[str, Any]) -> str:
        """Start a study in the whole cluster, which also approves it here; return its name.

        ``study``: a study file, or the content of one.
        """
        if isinstance(study, Mapping):
            found, folder = study_of(study), Path()
        else:
            found, folder = load_study(Path(study)), Path(study).parent
        approval.start(self._file, found, read_initial(found, folder))
        return found.name

    def approve(self, study: str, digest: str = "") -> None:
        """Let a study use this site's data. Look at its ``settings`` before.

        ``digest``: from ``studies``: approve the study only if it still has this digest.
        """
        approval.decide(self._file, study, approves=True, digest=digest)

    def refuse(self, study: str) -> None:
        """Forbid a study to use this site's data from now on."""
        approval.decide(self._file, study, approves=False)

    def pause(self, study: str) -> None:
        """Pause a study. Meanwhile the next study trains."""
        self._steer(study, "pause")

    def resume(self, study: str) -> None:
        """Let a paused study go on when it has its turn."""
        self._steer(study, "resume")

    def stop(self, study: str) -> None:
        """End a study for good. Its models stay."""
        self._steer(study, "stop")

    def _steer(self, study: str, to: Literal["pause", "resume", "stop"]) -> None:
        self._api.ask(SetStudyState(study, to))

    def watch(self, study: str) -> Iterator[Row]:
        """Yield each row of ``models`` as soon as all sites have judged its model, until the study is finished.

        The first row is the first model that the sites judge. This is not version 0 if the study begins with sums of
        columns. The log says why the study waits, or that the node restarts.
        """
        newest, said = -1, ""
        for view, lineage in self._looks(study):
            is_over = view.state == "finished"
            # A model with a successor is already judged, or never will be.
            done = lineage if is_over or (lineage and lineage[-1].metrics) else lineage[:-1]
            for entry in done:
                if entry.version > newest:
                    newest = entry.version
                    if entry.version or entry.metrics:
                        yield model_row(entry)
            if is_over:
                return
            waits = view.text if view.state != "training" or view.lacks else ""
            if waits not in ("", said):
                log.warning("%s %s", study, waits)
            said = waits

    def _looks(self, study: str) -> Iterator[tuple[StudyView, list[LineageEntry]]]:
        """Yield a study's state and models again and again. After the first answer, wait if the node restarts."""
        has_answered = is_gone = False
        while True:
            try:
                found = self._api.study(study).view, self._api.lineage(study)
            except NodeGoneError as error:
                if not has_answered:
                    raise
                if not is_gone:
                    log.warning("%s; waiting until it does", error)
                is_gone = True
            else:
                has_answered, is_gone = True, False
                yield found
            time.sleep(LOOK_S)

    def weights(self, study: str, version: int | None = None) -> dict[str, Any]:
        """Return a model's tensors by name: PyTorch tensors if torch is imported, else arrays.

        ``version``: by default the best judged one, or the first one if none is judged yet.
        """
        if version is None:
            view = self._api.study(study).view
            chosen = view.best or view.model
            if chosen is None:
                raise OperatorError(f"the study {study} has no model yet: it {view.text}")
            version = chosen.version
        return network_in(self._api.model(self._api.entry(version, study)))
