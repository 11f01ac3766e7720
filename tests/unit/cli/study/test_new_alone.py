"""``study new --alone`` writes ``privacy.site_gains`` into the studies that it can serve."""

from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec import UNSET
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.drafting.study_edits import with_keys
from appliance.protocol.amendment_rules import find_change_error
from appliance.protocol.study import Amends
from appliance.protocol.study_validation import find_study_error
from appliance.study_setup.study_file import load_study

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    Path("train.py").write_text("from p2pfl_node import federate\n")


def new(name, *words):
    result = CliRunner().invoke(main, ["study", "new", name, *words])
    assert result.exit_code == 0, result.output
    return load_study(Path(f"{name}.toml"))


@pytest.mark.parametrize("sites", [[], ["--site=a", "--site=b"]])
def test_alone_is_in_the_study_also_for_two_sites(sites):
    study = new("s", "train.py", "--alone", *sites)

    assert study.privacy.shares_site_gains
    assert not find_study_error(study)


def test_alone_adds_the_site_metrics_that_a_copied_study_lacks():
    new("s", "train.py")
    original = Path("s.toml")
    original.write_text(with_keys(original.read_text(), "privacy", {"site_metrics": None}))

    assert new("t", "--from=s.toml", "--alone").privacy.shares_site_metrics


@pytest.mark.parametrize(
    "words", [["train.py", "--epsilon=3"], ["--task=ann"], ["--task=script"], ["--template=pytorch"]]
)
def test_alone_is_refused_without_a_bundled_script_and_with_an_epsilon(words):
    result = CliRunner().invoke(main, ["study", "new", "s", "--alone", *words])

    assert result.exit_code == 1
    assert "--alone" in result.output
    assert not Path("s.toml").exists()


@pytest.mark.parametrize(
    "change", [{"site_metrics": UNSET}, {"site_metrics": UNSET, "exchange": "sealed"}, {"epsilon": 3.0}]
)
def test_edited_study_that_hides_its_sites_is_invalid(change):
    study = new("s", "train.py", "--alone")
    edited = replace(study, privacy=replace(study.privacy, **change))

    assert find_study_error(edited).startswith("privacy.site_gains")


def test_amendment_can_not_add_the_key():
    study = new("s", "train.py")
    amends = Amends(revision=2, first=study.digest, previous=study.digest)
    amended = replace(study, amends=amends, privacy=replace(study.privacy, site_gains="shared"))

    assert find_change_error(study, amended).startswith("privacy.site_gains")
