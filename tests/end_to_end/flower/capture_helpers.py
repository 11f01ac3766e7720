"""What ``test_capture.py`` shares with other tests."""

import subprocess

from tests.end_to_end.flower.environments import CASES, OLDEST, run_config_option
from tests.end_to_end.process.cluster import cli


def run(folder, *arguments):
    done = subprocess.run(cli(*arguments), cwd=folder, capture_output=True, text=True, check=False)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def new(folder, case, *options, python=OLDEST, source=CASES):
    sites = [part for site in "abcd" for part in ("--site", site)]
    app = "--flower", source, "--python", python, *run_config_option({"case": case})
    return run(folder, "study", "new", "app", *app, *sites, *options)
