"""A study's packages are compared with a site's, and the differences reach the result."""

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.data_reports import MAX_REPORTED_PACKAGES, DataState
from appliance.protocol.requirements import study_requirements
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.trainer.programs.missing_packages import MissingPackages
from appliance.trainer.programs.package_versions import add_remedy, describe_differences, versions_to_report
from appliance.trainer.programs.probe import NOT_INSTALLED
from appliance.trainer.programs.versions import satisfies

TASK = TaskSettings(requirements={"same": "1.0", "Other[x]": "0.22", "ranged": ">=2", "any": "", "absent": "1"})
INSTALLED = {"same": "1.0.0+cpu", "other": "0.19", "ranged": "2.5", "any": "odd text", "absent": NOT_INSTALLED}


def test_all_clauses_must_hold_and_odd_texts_match_only_themselves():
    assert satisfies("1.5+cpu", ">=1, <2")
    assert not satisfies("2", ">=1, <2")
    assert satisfies("1.0.0rc1", "1.0rc1")
    assert satisfies("2004d", "2004d")
    assert not satisfies("1", "")
    assert not satisfies(NOT_INSTALLED, "!=1")


@pytest.mark.parametrize(
    "table",
    [{"-e": ""}, {"x @ file:///x": ""}, {"x\n": ""}, {"x": "1\n"}, {"x": "1; os_name=='a'"}, {"x": "", "X": ""}],
)
def test_text_that_pip_could_misread_is_invalid_but_an_old_pin_is_refused_only_when_used(table):
    assert find_study_error(Study(name="s", task=TaskSettings(requirements=table))).startswith("task.requirements")
    assert not find_study_error(Study(name="s", task=TaskSettings(packages=table)))
    with pytest.raises(OperatorError, match=r"task\.packages"):
        study_requirements(TaskSettings(packages=table))


def test_notice_has_both_versions():
    (notice,) = describe_differences(TASK, INSTALLED)
    assert "0.22" in notice
    assert "0.19" in notice


def test_report_has_each_version_that_the_study_does_not_state():
    assert versions_to_report(TASK, INSTALLED) == {"other": "0.19", "ranged": "2.5", "any": "unknown", "absent": ""}


def test_report_of_many_packages_decodes_and_keeps_the_difference():
    task = TaskSettings(requirements={f"p{index}": "" for index in range(MAX_REPORTED_PACKAGES)} | {"z": "2"})
    packages = versions_to_report(task, dict.fromkeys(task.requirements, "1"))
    assert msgspec.convert({"packages": packages}, DataState).packages["z"] == "1"


def test_peer_can_report_only_versions_of_the_studys_packages():
    assert DataState(packages={"unlisted": "1"}).find_error(Study(name="s", task=TASK))
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"packages": {"other": "1\n"}}, DataState)


def test_shared_state_keeps_a_version_that_has_trained_and_a_private_one_has_nothing_else():
    recorded = DataState(packages={"other": "0.19"})
    state = DataState(changes=1, packages={"unlisted": "1"})
    assert state.to_share(Study(name="s", task=TASK), recorded) == DataState(changes=1, packages={"other": "0.19"})
    assert state.to_share(Study(name="s", task=TASK, privacy=Privacy("sealed", epsilon=1.0)), recorded) == recorded


def test_site_that_lacks_a_recorded_framework_is_told_to_prepare():
    study = Study(name="s", task=TaskSettings("flower", bundle="sha256:" + "a" * 64, requirements={"flwr": "1.0"}))
    missing = MissingPackages(errors=["the package flwr"], versions={"flwr": NOT_INSTALLED})
    assert add_remedy(missing.to_error(study.task), study).command[1:] == ("study", "prepare", "s")
