"""``p2pfl-node check`` refuses what a start would refuse, and the table commands print the reader's warnings."""
# ruff: noqa: F811 - imported fixtures

import asyncio

import pytest
from msgspec.structs import replace

from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.membership.member_config import edit_document
from appliance.protocol.settings import Data, Privacy, Rounds
from appliance.trainer.tabular.task import TabularTask
from tests.ports import free_ports
from tests.unit.cli.check.command_helpers import OLD, OPTIONS, STUDY, check, config, fake, invoke  # noqa: F401 - a fixture
from tests.unit.node.api.fake import served

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"privacy": Privacy("sealed")}, "privacy"),
        ({"rounds": Rounds(quorum=3)}, "rounds.quorum"),
        ({"privacy": Privacy("sum"), "rounds": Rounds(validation_only=("clinic",))}, "rounds.validation_only"),
    ],
)
def test_study_for_a_larger_cluster_is_refused_except_on_a_single_node(config, tmp_path, changes, key):
    result = check(config, replace(STUDY, **changes))
    assert result.exit_code == 0
    assert f"{key}:" in result.stdout
    plan = ClusterPlan(nodes=2, base_port=free_ports(20), data=Data("table", tmp_path / "t.csv"))
    result = check(create_cluster(tmp_path / "two", plan)[0], replace(STUDY, **changes))
    assert (result.exit_code, result.stderr.split(": ")[1]) == (1, key)


def test_failure_on_a_batch_is_reported_before_the_cluster_is_found_too_small(config, tmp_path, monkeypatch):
    def fail(*_):
        raise RuntimeError("the batch has the wrong shape")

    plan = ClusterPlan(nodes=2, base_port=free_ports(20), data=Data("table", tmp_path / "t.csv"))
    two_nodes, study = create_cluster(tmp_path / "two", plan)[0], replace(STUDY, rounds=Rounds(quorum=3))
    assert "rounds.quorum" in check(two_nodes, study).stderr
    monkeypatch.setattr(TabularTask, "loss", fail)
    result = check(two_nodes, study)
    assert result.exit_code == 1
    assert "the batch has the wrong shape" in result.stderr
    assert "rounds.quorum" not in result.stderr


def test_small_site_is_warned_of_noisy_column_statistics(config):
    # The warning depends on the noisy row count. This epsilon puts its threshold far above that noise.
    result = check(config, replace(STUDY, rounds=Rounds(last=1), privacy=Privacy("sealed", epsilon=1.0)))
    assert result.exit_code == 0, result.output
    assert "column statistics" in " ".join(result.stdout.split())


def test_study_that_no_cluster_can_start_is_refused_on_a_single_node(config):
    result = check(config, replace(STUDY, rounds=Rounds(quorum=3, watch="R2")))
    assert (result.exit_code, result.stderr.split(": ")[1]) == (1, "rounds.watch")


@pytest.mark.parametrize(
    ("study", "refusal"),
    [
        (OLD, ""),
        (replace(OLD, description="another"), "already"),
        (replace(STUDY, initial="study:digits"), ""),
        (replace(STUDY, initial="study:other"), "no study other"),
        (replace(STUDY, initial="study:digits", rounds=Rounds(last=0)), "untrained"),
        (
            replace(STUDY, initial="study:digits", task=replace(STUDY.task, options=OPTIONS | {"numbers": ["b", "a"]})),
            "initial",
        ),
    ],
)
async def test_study_is_checked_against_those_of_the_running_node(config, fake, study, refusal):
    async with served(fake, config.parent / "state"):
        result = await asyncio.to_thread(check, config, study)
    assert result.exit_code == bool(refusal), result.output
    assert refusal in result.stderr


async def test_describe_check_and_predict_print_the_same_warnings(config, fake, tmp_path):
    with config.open("a") as file:
        file.write('\n[data.table.values.balanse]\n"-99.9" = ""\n')
    arguments = "model", "predict", fake.entries[-1].version, tmp_path / "t.csv", "--out", tmp_path / "out.csv"
    async with served(fake, config.parent / "state"):
        predicted = await asyncio.to_thread(invoke, config, *arguments, "--threshold", 0)
    assert "sensitivity 100.0 %" in predicted.stdout
    for result in (invoke(config, "data", "describe"), check(config, STUDY), predicted):
        assert result.exit_code == 0, result.output
        assert all(part in " ".join(result.output.split()) for part in ("line 42", "values.balanse"))
        assert all(len(line) <= 80 for line in result.output.splitlines() if "WARNING" in line)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("a = {\n  b = 1,\n}\n", "one line"),
        ("a = { b = 1, }\n", "one line"),
        ('a = "{"\nb =\n', "(at line 2, column 4)\n"),
    ],
)
def test_inline_table_of_toml_1_1_is_explained(config, text, hint):
    config.with_name("tried.toml").write_text(text)
    assert hint in invoke(config, "check", config.with_name("tried.toml")).stderr


def test_date_format_without_a_year_is_refused(config):
    with config.open("a") as file:
        file.write('\n[data.other]\ndate_format = "dd/mm/yyyy"\n')
    assert "data.other.date_format" in invoke(config, "check").stderr


def test_private_study_is_checked_against_the_sites_ledger(config):
    ledger = config.parent / "state/trainer/privacy/table.json"
    ledger.parent.mkdir(parents=True)
    ledger.write_text("damaged")
    result = check(
        config, replace(STUDY, privacy=Privacy("sealed", trusted_sites=True, epsilon=1.0), rounds=Rounds(last=1))
    )
    assert result.exit_code == 1
    assert f"{ledger} is damaged" in result.stderr


@pytest.mark.parametrize("command", ["check", "data check"])
def test_missing_interpreters_and_code_directory_are_warnings(config, tmp_path, command):
    paths = {("studies", "code"): "code", ("trainer", "python"): "one", ("data", "table", "python"): "two"}
    values = {key: str(tmp_path / name) for key, name in paths.items()}
    values["studies", "first_optional"] = True
    config.write_text(edit_document(config.read_text(), values, config))
    config.with_name("study.toml").unlink(missing_ok=True)
    keys = {"studies.code:", "trainer.python:", "data.table.python:"}

    result = invoke(config, *command.split())
    assert result.exit_code == 0, result.output
    assert keys <= set(result.stdout.split())

    for name in paths.values():
        (tmp_path / name).touch()
    assert not keys & set(invoke(config, *command.split()).stdout.split())
