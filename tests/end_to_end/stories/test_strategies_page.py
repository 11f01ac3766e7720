"""The command in docs/guides/strategies.md prints the output shown there."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

PAGE = (Path(__file__).parents[3] / "docs/guides/strategies.md").read_text(encoding="utf-8")


@pytest.mark.release
def test_strategies_page_matches_simulate_output(tmp_path: Path) -> None:
    [(script, documented)] = re.findall(r"^```sh\n(.*?)^```\n\n```\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "PYTHONPATH": str(Path(__file__).parents[3])}
    output = subprocess.run(
        ["bash", "-euc", script], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True, timeout=110
    ).stdout
    assert output.splitlines()[0] == documented.splitlines()[0]
    assert len(_numbers(output)) == 6 * 4
    # Another processor rounds differently, and so may classify a few of the 360 images differently.
    assert _numbers(output) == pytest.approx(_numbers(documented), abs=0.03)


def _numbers(text: str) -> list[float]:
    return [float(number) for line in text.splitlines()[3:] for number in line.split()]
