"""A command on models takes a study by default only if it can mean no other."""

from types import SimpleNamespace

import pytest

from appliance.cli.shared.model_options import choose_study
from appliance.common.errors import SEVERAL_STUDIES, OperatorError


def cluster_with(*names):
    known = [
        SimpleNamespace(
            view=SimpleNamespace(name=name, is_analysis=name == "analysis"),
            study=SimpleNamespace(is_trial=name == "trial"),
        )
        for name in names
    ]
    return SimpleNamespace(studies=lambda **_: known)


@pytest.mark.parametrize(
    ("names", "chosen"),
    [([], None), (["trial"], "trial"), (["trial", "risk"], "risk"), (["risk", "analysis"], "risk")],
)
def test_only_study_with_models_is_the_default(names, chosen):
    assert choose_study(cluster_with(*names), None) == chosen


def test_one_of_several_studies_must_be_named():
    api = cluster_with("risk", "other")
    with pytest.raises(OperatorError) as caught:
        choose_study(api, None)
    assert caught.value.kind == SEVERAL_STUDIES
    assert choose_study(api, "risk") == "risk"
