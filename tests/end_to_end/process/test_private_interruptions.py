"""No pause or kill lets a private script run steps that the reported epsilon does not cover.

The script counts its steps and measures their noise, and Opacus accounts for them. The ledger is never read.
"""

import contextlib
import json
import os
import random
import re
import signal
import statistics
import warnings
from pathlib import Path

import numpy as np
import pytest

from appliance.protocol.settings import Data
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.private_scripts import recorded
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(900)

NAME = "private"
SITES = ("node0", "node1", "node2")
EPSILON = 3
DELTA = 1e-5
ROUNDS = 6
FAULT_STEPS = range(1, 16)
"""The steps that a fault may follow. Every site reaches them, because a round has about six."""
TOLERANCE = 0.03
"""Opacus's upper bound is up to 0.02 too high, and the measured noise has a standard error of about 0.1 %."""


class InterruptedCluster(BundleCluster):
    def __init__(self, folder):
        super().__init__(folder, len(SITES), accept_code=True)
        self.records = folder / "records"
        for node in self.nodes.values():
            paths = {key: folder / "data" / f"{node.name}-{key}.npz" for key in ("path", "held_out")}
            for path in paths.values():
                path.parent.mkdir(exist_ok=True)
                np.savez(path, x=np.ones(recorded.ROWS, np.float32))
            node.reconfigure(data={"rows": Data(privacy_unit="index", **paths)})

    def plan_faults(self, kinds, seed):
        """Return the fault at each site and step, and tell the scripts where to wait.

        A fault is a pause of the study, or a kill of the script, the trainer or the node.
        """
        generator = random.Random(seed)
        steps = generator.sample(FAULT_STEPS, len(kinds))
        faults = {(generator.choice(SITES), step): kind for step, kind in zip(steps, kinds, strict=True)}

        for site in SITES:
            (self.records / site).mkdir(parents=True)
            (self.records / site / "steps").touch()
            (self.records / site / "plan.json").write_text(json.dumps([step for at, step in faults if at == site]))
        return faults

    def start_study(self):
        options = ("--epsilon", EPSILON, "--batch-size", recorded.BATCH_SIZE, "--rounds", ROUNDS)
        self.run("study", "new", NAME, recorded.__file__, *options, "--", self.records)
        path = self.work_dir / f"{NAME}.toml"
        path.write_text(re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", path.read_text()))
        self.run("study", "start", path)

    def steps(self, site):
        return [json.loads(line) for line in (self.records / site / "steps").read_text().splitlines()]

    def find_waiting_site(self):
        return next((site for site in SITES if (self.records / site / "waiting").exists()), None)

    def find_spent_sites(self):
        """Return the sites whose own status says that they have spent the study's budget."""
        problems = [(site, problem) for site in SITES for problem in self[site].status().problems]
        return [site for site, problem in problems if problem.node == site and "privacy budget" in problem.what]

    def interrupt(self, site, faults):
        """Cause the fault for which a site's script waits, and remove it from ``faults``."""
        waiting = self.records / site / "waiting"
        pid, step = json.loads(waiting.read_text())
        kind = faults.pop((site, step))

        if kind == "script":
            with contextlib.suppress(ProcessLookupError):  # a kill of the trainer may have come first
                os.kill(pid, signal.SIGKILL)
        elif kind == "node":
            self[site].kill()
            self.start(site)
        elif kind == "trainer":  # the sites share it
            self._trainer.kill()
            self._trainer.wait()
            self._trainer = None
            until(lambda: not Path(f"/proc/{pid}/cwd").exists(), "the script ends with its trainer")
            self._start_trainer()
        else:
            self.run("study", "pause", NAME)
            self.wait_state(NAME, "paused", node=site)
        waiting.unlink()

        if kind == "pause":
            self.run("study", "resume", NAME)


def opacus_epsilon(noise, rate, steps):
    with warnings.catch_warnings(action="ignore"):
        from opacus.accountants import PRVAccountant  # noqa: PLC0415 - warns as it is imported

        accountant = PRVAccountant()
        accountant.history = [(noise, rate, steps)]
        return accountant.get_epsilon(DELTA)


def check_site(cluster, site):
    """Check a site's steps against each model's epsilon."""
    steps = cluster.steps(site)
    lineage = cluster[site].lineage(NAME)
    noisy_rows = max(model.sites[site].samples for model in lineage if site in model.sites)
    rate = recorded.BATCH_SIZE / noisy_rows
    noise = statistics.fmean(step["noise"] for step in steps)

    # Each drawn sample adds just under 1 to the signal, whose mean has a standard error of about 1.5.
    assert statistics.fmean(step["signal"] for step in steps) == pytest.approx(rate * recorded.ROWS, abs=9)
    assert len({tuple(step["first_noise"]) for step in steps}) == len(steps)  # although each start has the same seed

    models = [model for model in lineage if model.study_round]
    assert models
    for model in models:
        count = sum(step["epoch"] < model.study_round for step in steps)
        reference = opacus_epsilon(noise, rate, count)
        print(f"{site}, round {model.study_round}: {count} steps, Opacus {reference:.3f}, reported {model.epsilon:.3f}")
        assert reference - TOLERANCE <= model.epsilon <= EPSILON

    assert opacus_epsilon(noise, rate, len(steps)) - TOLERANCE <= cluster.view(NAME).epsilon
    assert len(steps) <= ROUNDS * round(1 / rate)


@pytest.mark.release
@pytest.mark.parametrize("case", ["script-pause", "node-trainer-script"])
def test_reported_epsilon_covers_the_steps_that_ran_and_a_spent_study_ends(tmp_path, case):
    with contextlib.closing(InterruptedCluster(tmp_path)) as cluster:
        faults = cluster.plan_faults(case.split("-"), seed=case)
        print("faults:", faults)
        cluster.start()
        cluster.wait_leader()
        cluster.start_study()

        while faults:
            site = until(cluster.find_waiting_site, f"a script reaches one of {faults}", within_s=240)
            cluster.interrupt(site, faults)

        spent = until(cluster.find_spent_sites, "a site's status says that its budget is spent", within_s=240)
        assert "privacy budget" in cluster.run("status", node=spent[0])
        cluster.wait_state(NAME, "finished")

        for site in SITES:
            check_site(cluster, site)
