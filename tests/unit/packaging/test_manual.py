"""The man page and the bash completion, which the RPM build generates from the commands."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
COMPLETE = """\
source "$1"
shift
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
_p2pfl_node
echo "${COMPREPLY[*]}"
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, Path]:
    """The man page's text, and the path of the completion script."""
    folder = tmp_path_factory.mktemp("manual")
    command = [sys.executable, "packaging/rpm/manual.py", str(folder / "manual"), str(folder / "completion")]
    subprocess.run(command, cwd=ROOT, env={"PYTHONPATH": str(ROOT)}, check=True)
    return (folder / "manual").read_text(), folder / "completion"


def test_the_manual_has_commands_with_their_arguments_and_options(generated: tuple[str, Path]) -> None:
    manual, _ = generated
    assert '.SS "study start FILE"' in manual
    assert r"\fB\-\-watch\fR" in manual


def test_the_manual_has_examples_and_sections(generated: tuple[str, Path]) -> None:
    manual, _ = generated
    assert r"p2pfl\-node status \-\-watch" in manual
    assert r"\fIA Flower app\fR" in manual
    assert "NAME.bundle" in manual


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("stu", "study"),
        ("study ap", "approve"),
        ("status --w", "--watch"),
        ("demo --story f", "fraud"),
        ("study --config some.toml ap", "approve"),
        ("status some.t", ""),
    ],
)
def test_bash_completes(generated: tuple[str, Path], typed: str, offered: str) -> None:
    command = ["bash", "-c", COMPLETE, "bash", str(generated[1]), "p2pfl-node", *typed.split()]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip() == offered
