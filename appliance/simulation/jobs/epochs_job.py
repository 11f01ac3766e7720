"""The part of ``p2pfl-node simulate`` that asks a script for its number of rounds."""

import tempfile
from pathlib import Path
from typing import Any, ClassVar

from msgspec.structs import replace

from appliance.aggregation.script_metadata import DEFAULT_STEP_ROUNDS, ScriptMetadata
from appliance.aggregation.serialization import read_metadata
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.simulation.jobs.sites import SimulatedSites
from appliance.simulation.jobs.training_job import site_setups
from appliance.simulation.simulation import Simulation
from appliance.trainer_jobs.job import Caller, Code, Inputs, Job


class ScriptEpochsJob(Job[int], frozen=True):
    """Runs a script at the first site until it has an initial model. The result is the number of rounds for it.

    That is its ``epochs`` without the personal ones, or the default for a script that counts steps, or else 0.
    A running program's study can't change, so the simulation starts the script again.
    """

    result_type: ClassVar[Any] = int

    study: Study
    bundle: Bundle | None
    sites: SimulatedSites

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def confined_study(self) -> Study:
        return self.study

    @property
    def is_simulation(self) -> bool:
        return True

    @property
    def activity(self) -> str:
        return "starting the script"

    @property
    def inputs(self) -> Inputs:
        return self.sites.inputs(self.study)

    def run(self, _: Caller, /) -> int:
        # Without a last round, the script has no reason to object that the study has other epochs.
        study = self.study
        if not study.is_private_script:  # it is invalid without one
            study = replace(study, rounds=replace(study.rounds, last=None))
        setups = list(site_setups(study, self.sites))
        with tempfile.TemporaryDirectory(prefix="p2pfl-node.simulate.") as cache:
            model = Simulation(study, setups, Path(cache), bundle=self.bundle).create_initial_model()

        script = ScriptMetadata.decode(read_metadata(model))
        return DEFAULT_STEP_ROUNDS if script.counts_steps else script.shared_epochs
