"""Takes the documentation's screenshots from a real cluster.

Usage: ``python -m tests.end_to_end.browser.doc_images [DIRECTORY]``.

Four nodes train on the tables in ``bench/hospitals``. The default directory is ``docs``.
"""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from PIL import Image
from playwright.sync_api import Page, sync_playwright

from appliance.config.config import load
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyView
from tests.end_to_end.browser.conftest import CHROMIUM
from tests.end_to_end.process.cluster import cli
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports

ROOT = Path(__file__).parents[3]
TABLES = sorted((ROOT / "bench" / "hospitals").glob("*.csv"))
WITHIN_S = 300.0

STUDY = """
name = "{name}"
description = "{description}"

[task]
name = "tabular"
data = "{data}"

[task.options]
{options}

[training]
learning_rate = {learning_rate}
batch_size = 32

[rounds]
last = {rounds}
interval_s = 0
watch = "{watch}"

[privacy]
exchange = "sum"
site_metrics = "shared"
"""
CLASSIFICATION = {
    "description": "Heart disease from ten clinical measurements, at four hospitals",
    "options": 'label = "label"\nclasses = ["no", "yes"]\n'
    'numbers = ["age", "trestbps", "chol", "thalach", "oldpeak", "sex", "cp", "fbs", "restecg", "exang"]',
    "watch": "auroc",
}
REGRESSION = {
    "description": "Maximum heart rate in an exercise test",
    "options": 'label = "thalach"\nnumbers = ["age", "trestbps", "oldpeak", "sex", "cp", "exang"]',
    "watch": "RMSE",
}


class Hospitals:
    """A running cluster, as its first node sees it."""

    def __init__(self, config_path: Path) -> None:
        self._config_path, self._config = config_path, load(config_path)
        self.api = NodeApi(self._config.state)
        self.url = f"http://127.0.0.1:{self._config.operator.port}/"

    def start(self, name: str, *options: str, **settings: object) -> None:
        file = self._config_path.with_name(f"{name}.toml")
        file.write_text(STUDY.format(name=name, data=next(iter(self._config.data)), **settings))
        subprocess.run(cli("study", "start", file, *options, "--config", self._config_path), check=True)

    def wait(self, name: str, condition: Callable[[StudyView], bool]) -> None:
        until(
            lambda: any(study.name == name and condition(study) for study in self.api.status().studies),
            f"progress of {name}",
            within_s=WITHIN_S,
        )


@contextlib.contextmanager
def hospitals() -> Iterator[Hospitals]:
    """Run the cluster, with a finished regression and a finished classification."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "hospitals"
        tables = [part for table in TABLES for part in ("--data", f"table:{table}")]
        subprocess.run(
            cli("init", folder, "--cluster", "hospitals", "--base-port", str(free_ports(40)), *tables), check=True
        )
        with subprocess.Popen(cli("run", "--all", folder), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as run:
            try:
                cluster = Hospitals(folder / "node0" / "node.toml")
                cluster.start("heart-rate", "--wait", **REGRESSION, learning_rate=0.003, rounds=12)
                cluster.start("heart-disease-pilot", "--wait", **CLASSIFICATION, learning_rate=0.0001, rounds=20)
                yield cluster
            finally:
                run.terminate()


def capture(page: Page, file: Path, last_card: str) -> None:
    """Save the page down to a card, with a palette, which keeps the file small."""
    page.wait_for_selector(last_card)
    page.wait_for_selector("main[aria-busy=false]")
    bottom = page.evaluate("card => document.querySelector(card).getBoundingClientRect().bottom", last_card)
    page.screenshot(path=file, full_page=True, clip={"x": 0, "y": 0, "width": 1280, "height": bottom + 15})
    with Image.open(file) as image:
        image.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(
            file, optimize=True
        )


def main(folder: Path) -> None:
    with hospitals() as cluster, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox", "--disable-lcd-text"])
        page = browser.new_page(viewport={"width": 1280, "height": 800}, device_scale_factor=1.5)
        cluster.start("heart-disease", **CLASSIFICATION, learning_rate=0.0003, rounds=30)
        cluster.wait("heart-disease", lambda study: study.trained_rounds >= 18)
        page.goto(cluster.url)
        capture(page, folder / "console.png", "#studies")
        page.get_by_role("link", name="Open study").click()
        capture(page, folder / "study-page.png", "#calibration")
        browser.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "docs/images")
