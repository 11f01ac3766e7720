"""What ``test_trees.py`` shares with other tests."""

import subprocess
from pathlib import Path

from appliance.demo.cluster import cli_command

ROOT = Path(__file__).parents[3]


def run(command):
    done = subprocess.run(cli_command(*command.split()), capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
