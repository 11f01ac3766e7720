"""Runs commands in the test's process, and observes the models that ``simulate`` commits."""

import contextlib
from unittest import mock

from click.testing import CliRunner

from appliance.cli.main import main
from appliance.simulation import simulation
from appliance.simulation.log import SimulatedLog


def run(cluster, *arguments) -> str:
    """Return the output of a command that must succeed, on one line."""
    runner = CliRunner(env={"P2PFL_CONFIG": str(cluster["node0"].config_path)})
    with contextlib.chdir(cluster.work_dir):
        result = runner.invoke(main, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def config_options(cluster) -> list[str]:
    return [f"--config={node.config_path}" for node in cluster.nodes.values()]


def assert_simulation_equals_cluster(cluster, name) -> str:
    """Compare every model of a started study, and the metrics that its rules see. Return the simulation's output."""
    logs = []

    def create_log(*arguments):
        logs.append(SimulatedLog(*arguments))
        return logs[-1]

    with (
        mock.patch(
            "appliance.trainer_jobs.runner.find_boundary", return_value=None
        ),  # confinement needs another process
        mock.patch.object(simulation, "SimulatedLog", create_log),
    ):
        output = run(cluster, "simulate", cluster.work_dir / f"{name}.toml", *config_options(cluster))
    cluster.wait_state(name, "finished")

    simulated = logs[0].state.lineage.models
    real = cluster["node0"].api.lineage(name)
    assert [entry.digest for entry in simulated] == [entry.digest for entry in real]
    assert len({entry.digest for entry in real}) > 2

    metrics = simulated[-1].judged
    assert (metrics.samples, metrics.accuracy) == (real[-2].metrics.samples, real[-2].metrics.accuracy)
    return output
