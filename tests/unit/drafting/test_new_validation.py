"""``study new --validate``."""

import pytest

from tests.unit.analysis.statistics.sites import patients
from tests.unit.drafting.new_helpers import CONFIG, _in_empty_directory, make_cluster, run  # noqa: F401 - a fixture
from tests.unit.drafting.new_persons_helpers import draft


@pytest.mark.parametrize("flags", ["", "--validate", "--validate --time time"])
def test_model_is_validated_only_with_the_flag(flags):
    patients().to_csv("t.csv", index=False)
    study, _ = draft(f"--template statistics --label dead --term x {flags}")
    assert study.task.options["analyses"][-1].get("validate") == (True if flags else None)


def test_validation_of_a_linear_model_is_refused():
    patients().to_csv("t.csv", index=False)
    make_cluster()
    options = "--template statistics --label y --term x --validate"
    assert "--validate" in run("study", "new", "s", *CONFIG, *options.split(), status=1).stderr
