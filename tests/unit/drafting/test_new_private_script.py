"""``study new SCRIPT --epsilon``, and the validation of such a study."""

from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec import UNSET
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.common.ids import compute_digest
from appliance.drafting.from_bundle import draft_from_entry
from appliance.drafting.script_choices import choose_privacy
from appliance.drafting.study_text import Target
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.study_file import load_study

PRIVATE = Study(
    name="s",
    task=TaskSettings("script", bundle=compute_digest(b"code")),
    rounds=Rounds(last=3),
    privacy=Privacy(exchange="sum", epsilon=3.0, mechanism="dp-sgd"),
)


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("raise SystemExit('drafting runs no code')\n")


def invoke(command):
    return CliRunner().invoke(main, command.split(), catch_exceptions=False)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "batch_size", "last"), [("", 64, 10), ("--batch-size 500 --rounds 4", 500, 4)])
def test_epsilon_drafts_a_private_script_without_notices(options, batch_size, last):
    assert invoke(f"study new s train.py --epsilon 3 {options}").exit_code == 0

    study = load_study(Path("s.toml"))
    assert study.is_private_script
    assert (study.privacy.epsilon, study.training.batch_size, study.rounds.last) == (3, batch_size, last)
    assert not list(find_key_notices(study))


@pytest.mark.slow
def test_script_without_epsilon_lacks_the_key():
    assert invoke("study new s train.py").exit_code == 0
    assert "mechanism" not in Path("s.toml").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("study new s train.py --batch-size 8", "--epsilon"),
        ("study new s train.py --epsilon nan", "--epsilon"),
        ("study new s train.py --epsilon 3 --watch accuracy", "--watch"),
        ("study new s train.py --epsilon 3 --range 0 1", "--range"),
        ("simulate train.py --epsilon 0", "--epsilon"),
        ("simulate train.py --batch-size 8", "--epsilon"),
        ("simulate train.py --epsilon 3 --alone", "--alone"),
        ("simulate s.toml --epsilon 3", "--epsilon"),
    ],
)
def test_option_without_effect_is_rejected(command, option):
    result = invoke(command)
    assert result.exit_code != 0
    assert option in result.stderr.partition("Error")[2]
    assert not Path("s.toml").exists()


@pytest.mark.parametrize(
    ("key", "value", "named"),
    [
        ("task.name", "own:task", "privacy.mechanism"),
        ("task.bundle", UNSET, "privacy.mechanism"),
        ("privacy.epsilon", None, ""),
        ("training.steps", 5, ""),
        ("rounds.last", None, ""),
        ("rounds.patience", 2, ""),
        ("rounds.watch", "auroc", ""),
        ("rounds.validation_only", ("a",), ""),
    ],
)
def test_private_script_rejects_a_key(key, value, named):
    section, name = key.split(".")
    study = replace(PRIVATE, **{section: replace(getattr(PRIVATE, section), **{name: value})})
    assert find_study_error(PRIVATE) == ""
    assert find_study_error(study).startswith(f"{named or key}:")


def test_comments_promise_no_shared_metrics():
    draft = draft_from_entry("s", "train.py", Target(data="d", members=3))
    assert "validation metrics" in draft.text
    assert "validation metrics" not in choose_privacy(draft, 3.0, None).text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "options", "is_drafted"),
    [
        ("import p2pfl_node\np2pfl_node.train_private()", "", False),
        ("from engine import fit", "", False),
        ("from engine import fit", "--no-noise", True),
        ("from engine import fit", "--epsilon 3", True),
        ("from engine import fit", "--epsilon 3 --no-noise", False),
        ("print('train_private')  # the bundle has engine.py, but does not use it", "", True),
    ],
)
def test_script_with_train_private_needs_an_epsilon_or_no_noise(source, options, is_drafted):
    Path("train.py").write_text(source)
    Path("engine.py").write_text("from p2pfl_node import train_private as fit\n")

    result = invoke(f"study new s train.py {options}")
    assert (result.exit_code == 0, Path("s.toml").exists()) == (is_drafted, is_drafted)
