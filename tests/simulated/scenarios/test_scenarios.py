"""Runs every scenario file. ``pytest tests/simulated/scenarios --rewrite`` regenerates the expected output."""

from functools import partial
from pathlib import Path

import pytest

from tests.simulated.scenarios.commands import run_command
from tests.simulated.scenarios.harness import Harness
from tests.simulated.scenarios.script import replay

FILES = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.slow
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_scenario_produces_expected_output(file: Path, pytestconfig: pytest.Config) -> None:
    expected = file.read_text()
    result = replay(expected, partial(run_command, Harness()))
    if pytestconfig.getoption("--rewrite"):
        file.write_text(result)
    else:
        assert result == expected


def test_unknown_command_is_reported_with_line_number() -> None:
    with pytest.raises(LookupError, match="line 3: no such command: node0: dances"):
        replay("# Title.\n\nnode0: dances\n----\nok\n", partial(run_command, Harness()))


def test_replay_replaces_output_and_keeps_other_lines() -> None:
    script = "# Title.\n\nnode0: leads term 1 from nothing\n----\nwrong\nlines\n\n# The end."
    assert replay(script, partial(run_command, Harness())) == (
        "# Title.\n\nnode0: leads term 1 from nothing\n----\nnode0: generates a key pair for term 1\n\n# The end.\n"
    )
