"""Runs the workloads, and prints their figures."""

import argparse
import json
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

import bench.scripts
from bench.arguments import at_least
from bench.scripts import commands, datasets, figures
from bench.scripts.workloads import WORKLOADS, Variant, Workload

FINISHED_RUNS = Path(__file__).resolve().parents[2] / ".bench/scripts"


@dataclass(frozen=True, kw_only=True)
class Runner:
    """Runs one workload on its sites' directories."""

    name: str
    workload: Workload
    sites: list[Path]
    pooled: Path

    def pooled_loss(self, seed: int) -> float:
        epochs = self.workload.epochs
        script = commands.PROGRAMS / self.workload.script
        arguments = [f"--seed={seed}", f"--epochs={epochs}"]

        file = FINISHED_RUNS / self.name / f"pooled-{epochs}-{seed}.json"
        return commands.cached(file, lambda: commands.train_pooled(script, self.pooled, arguments))["loss"]

    def simulate(self, variant_name: str, seed: int) -> figures.Run:
        variant = self.workload.variants[variant_name]
        script = commands.PROGRAMS / self.workload.script
        words = _command_line(variant, variant.factor * self.workload.epochs, seed)

        file = FINISHED_RUNS / self.name / f"{variant_name}-{seed}.json"
        return commands.cached(file, lambda: commands.simulate(script, self.sites, words))


def _command_line(variant: Variant, epochs: int, seed: int) -> list[str]:
    personal_epochs = epochs // 5 if variant.is_personal else 0
    options = [f"--rounds={epochs - personal_epochs}", *variant.options]
    if variant.trains_alone:
        options.append("--alone")
    arguments = [f"--seed={seed}", f"--epochs={epochs}", f"--personal-epochs={personal_epochs}", *variant.arguments]
    return [*options, "--", *arguments]


def prepare(name: str, data: Path, directory: Path) -> Runner:
    """Write a workload's data into a directory."""
    workload = WORKLOADS[name]
    samples = workload.divide(data)
    sites = [datasets.write(site, directory / f"site{index}") for index, site in enumerate(samples)]
    pooled = datasets.write(datasets.pool(samples), directory / "pooled")
    return Runner(name=name, workload=workload, sites=sites, pooled=pooled)


def measure(runner: Runner, seeds: range) -> dict[str, list[float]]:
    """Return a workload's figures. The pooled runs and the runs alone have the workload's own number of epochs."""
    pooled = [runner.pooled_loss(seed) for seed in seeds]
    short = [runner.simulate("short", seed) for seed in seeds]

    results = {f"{runner.name} pooled": pooled}
    for name in runner.workload.variants:
        runs = [runner.simulate(name, seed) for seed in seeds]
        summary = figures.summarize(runs, short, pooled)
        results |= {f"{runner.name} {name} {key}": values for key, values in summary.items()}
    return results


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.scripts", description=bench.scripts.__doc__)
    parser.add_argument("data", type=Path, help="a directory that contains MNIST/raw and fortunes")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--seeds", type=at_least(2), default=3, help="the number of seeds (default: %(default)s)")
    parser.add_argument("--keep", action="store_true", help="keep the runs in .bench/scripts, for the next call")
    arguments = parser.parse_args()
    if not (arguments.data / "MNIST/raw").is_dir():
        parser.error("data must be a directory that contains MNIST/raw")

    results = {}
    with tempfile.TemporaryDirectory() as directory:
        runners = [prepare(name, arguments.data, Path(directory, name)) for name in arguments.workloads]
        for runner in runners:
            results |= measure(runner, range(arguments.seeds))
    print(json.dumps(results, indent=2))

    if not arguments.keep:
        for name in arguments.workloads:
            shutil.rmtree(FINISHED_RUNS / name)


if __name__ == "__main__":
    main()
