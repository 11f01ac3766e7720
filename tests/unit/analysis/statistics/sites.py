"""Runs ``statistics`` on a data frame that is divided among sites, with the arithmetic of a cluster."""

from dataclasses import dataclass
from functools import partial

import numpy as np
import pandas as pd

from appliance.analysis.history import NoHistory
from appliance.analysis.result import ResultTable, decode_tables
from appliance.analysis.run import run_locally
from appliance.analysis.statistics.analysis import statistics
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.versions import VERSION
from appliance.protocol.transcript import Transcript

SHARES = (0.45, 0.7, 0.85, 0.95)


class FrameRows:
    history = NoHistory()

    def __init__(self, frame, site=""):
        self._frame, self.site, self.warnings = frame, site, []

    def holds_dates(self, column):
        return False

    def warn(self, text):
        self.warnings.append(text)

    def numbers(self, column):
        return self._frame[column].to_numpy(float, copy=True)

    def categories(self, column, values):
        codes = self._frame[column].map({value: code for code, value in enumerate(values)})
        assert (codes.isna() == self._frame[column].isna()).all()
        return codes.fillna(-1).to_numpy(np.int64)


@dataclass
class Outcome:
    transcript: Transcript
    tables: dict[str, ResultTable]

    def frame(self, name):
        assert not self.tables[name].error
        return pd.DataFrame(with_inference(self.tables[name]).columns)

    @property
    def floats(self):
        return np.concatenate([np.frombuffer(totals.floats) for totals in self.transcript.sums])

    @property
    def integers(self):
        return [np.frombuffer(totals.integers, np.int64) for totals in self.transcript.sums]


def with_sites(frame, skewed_by=None):
    """Add the column ``site``: five uneven sites, which differ in ``skewed_by``."""
    key = np.random.default_rng(0).random(len(frame))
    key += 0 if skewed_by is None else 2 * frame[skewed_by].rank(pct=True).fillna(0.5).to_numpy()
    return frame.assign(site=np.searchsorted(SHARES, key.argsort().argsort() / len(frame))).reset_index(drop=True)


def analyze(frame, *analyses, numbers=(), categories=None, version=VERSION, **more):
    """Run with one further site, which has no row."""
    frame = frame if "site" in frame else with_sites(frame)
    sites = {f"site-{x}": FrameRows(frame[frame.site == x], f"site-{x}") for x in (*sorted(set(frame.site)), -1)}
    options = {"numbers": list(numbers), "categories": categories or {}, "analyses": list(analyses), **more}
    transcript, _ = run_locally(partial(statistics, version=version), options, sites)
    return Outcome(transcript, decode_tables(transcript.result))


def patients(rows=600, seed=1):
    random = np.random.default_rng(seed)
    x, z, arm = random.normal(size=rows), random.normal(size=rows), random.integers(2, size=rows)
    risk = np.exp(0.5 * x - 0.3 * z + 0.4 * arm)
    columns = {"x": x, "z": z, "arm": arm, "stage": random.integers(3, size=rows), "y": x + random.normal(size=rows)}
    columns |= {"time": np.ceil(random.exponential(100 / risk)), "visits": random.poisson(risk)}
    return with_sites(pd.DataFrame(columns | {"dead": (random.random(rows) < risk / (1 + risk)).astype(int)}), "z")


DECLARED = {
    "numbers": ["x", "z", "y", "time", "visits"],
    "categories": {"arm": [0, 1], "dead": [0, 1], "stage": [0, 1, 2]},
}
OUTCOMES = {
    "linear": {"outcome": "y"},
    "logistic": {"outcome": "dead"},
    "poisson": {"outcome": "visits"},
    "cox": {"time": "time", "event": "dead"},
}
CURVES = {"method": "survival", "time": "time", "event": "dead", "by": "arm", "step": 10, "until": 300}


def model(method, terms=("x", "z", "arm"), **more):
    return {"method": method, "terms": list(terms), **OUTCOMES[method], **more}
