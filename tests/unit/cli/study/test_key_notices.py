"""Each way to check, start or review a study names its keys without effect. ``tests/results`` proves the claims."""

import asyncio
import logging
import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.study_file import load_study, parse_study
from p2pfl_node import Node
from tests.ports import free_ports
from tests.unit.node.api.entries import details
from tests.unit.node.api.fake import FakeNode, served

CONFIG = "c/node0/node.toml"
SHARED = 'privacy = { exchange = "sum", site_metrics = "shared" }\n'
TABULAR = 'task.name = "tabular"\n'
SCRIPT = 'task.name = "script"\n'
BUNDLE = f'task.bundle = "sha256:{"0" * 64}"\n'
FLOWER = f'task.name = "flower"\n{BUNDLE}'
EVALUATION = 'initial = "study:old"\nrounds.last = 0\n'
SUMMED = f'{TABULAR}privacy.exchange = "sum"\ntask.options.label = "y"\ntask.options.numbers = ["x"]\n'


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


@pytest.fixture
async def _node(tmp_path):
    create_cluster(Path("c"), ClusterPlan(nodes=3, base_port=free_ports(30)))
    (tmp_path / "s.toml").write_text(f'name = "s"\n{SCRIPT}privacy.delta = 1e-9\n')
    fake = FakeNode()
    fake.details = [details(load_study(Path("s.toml")))]
    async with served(fake, tmp_path / "c/node0/state"):
        yield


def run(command):
    result = CliRunner().invoke(main, command.split(), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def warned_keys(study):
    return [key for notice in find_key_notices(study) if notice.rule.is_warning for key in notice.keys]


@pytest.mark.parametrize(
    ("line", "without_effect", "with_effect"),
    [
        ("privacy.delta = 1e-9", "", "privacy.epsilon = 1\nrounds.last = 1"),
        ("privacy.colluding = 2", 'privacy.exchange = "sealed"', 'privacy.exchange = "sum"'),
        ("privacy.epsilon = 1", f"{SCRIPT}rounds.last = 1", "rounds.last = 1"),
        ("rounds.quorum = 2", "", "privacy.trusted_sites = true"),
        ("rounds.patience = 2", EVALUATION, ""),
        ("rounds.patience = 5", "rounds.last = 2", "rounds.last = 6"),
        ("aggregation.most_drop = 0.01", SUMMED, f"{SUMMED}task.options.classes = [0, 1]"),
        ("aggregation.attackers = 2", SHARED, f"{SHARED}\naggregation.norm_limit = true"),
        ("aggregation.norm_limit = true", "", SHARED),
        (
            "aggregation.attackers = 2",
            'aggregation.strategy = "fedadam"',
            'aggregation.strategy = "krum"\nprivacy.exchange = "sealed"',
        ),
        ("aggregation.most_drop = 0.2", 'rounds.watch = "RMSE"', 'rounds.watch = "auroc"'),
        ('delivery.compression = "int8"', SUMMED, f"{SUMMED}task.options.hidden = [64, 64]"),
        ("training.epochs = 2", FLOWER, SCRIPT),
        ("training.epochs = 2", EVALUATION, ""),
        ("training.proximal = 0.1", SCRIPT, ""),
        ("training.proximal = 0.1", 'task.name = "own:make"', TABULAR),
        ('task.packages = { numpy = "2" }', SCRIPT, SCRIPT + BUNDLE),
        ("task.options = { rate = 1 }", FLOWER, SCRIPT),
        ("task.options.calibrate = true", f"{TABULAR}privacy.epsilon = 1\nrounds.last = 1", TABULAR),
        # Another member can start a study with invalid options, and its review must still work.
        ("task.options.unlisted_buckets = 8", f"{TABULAR}task.options.categories = 1", SCRIPT),
    ],
)
def test_key_gives_a_warning_only_where_it_lacks_its_effect(line, without_effect, with_effect):
    head = f'name = "s"\n{line}\n'

    assert warned_keys(parse_study(head + without_effect, "s.toml")) == [line.split()[0]]
    assert warned_keys(parse_study(head + with_effect, "s.toml")) == []


@pytest.mark.usefixtures("_node")
@pytest.mark.parametrize("command", ["check s.toml", "study start s.toml", "study show s"])
async def test_command_names_the_key_once_and_succeeds(command):
    output = await asyncio.to_thread(run, f"{command} --config {CONFIG}")

    assert output.count("privacy.delta") == 1


@pytest.mark.usefixtures("_node")
@pytest.mark.parametrize(
    ("method", "study"), [("start", "s.toml"), ("start", {"name": "s", "privacy": {"delta": 1e-9}}), ("settings", "s")]
)
async def test_sdk_logs_the_key_as_a_warning(method, study, caplog):
    await asyncio.to_thread(getattr(Node(CONFIG), method), study)

    assert [each.levelno for each in caplog.records if "privacy.delta" in each.message] == [logging.WARNING]


@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_study_of_init_gives_no_warning(nodes):
    run(f"init c --nodes {nodes}")

    assert warned_keys(load_study(Path("c/node0/study.toml"))) == []


@pytest.mark.parametrize(
    "options",
    [
        "--label y --data t.csv",
        "--label y --data t.csv --hash-categories",
        "--label y --data t.csv --model trees",
        "--label x --data t.csv --regression",
        "--template statistics --data t.csv",
        "--template script",
        "--template pytorch",
        "--template lora",
        "--task cnn",
        "--task script",
    ],
)
def test_new_study_gives_no_warning(options):
    rows = [f"{row * 37 % 101 / 7},{'pqr'[row % 3]},{'ny'[row % 2]}\n" for row in range(200)]
    Path("t.csv").write_text("x,ward,y\n" + "".join(rows))

    run(f"study new s {options} --site a --site b --site c --yes")

    assert warned_keys(load_study(Path("s.toml"))) == []


@pytest.mark.parametrize("options", ["train.py", "--bundle . --task train.py", "--template script", "--task script"])
def test_new_study_of_a_script_has_no_hyperparameter_and_no_note(options):
    Path("train.py").touch()

    run(f"study new s {options} --site a --site b --site c --yes")

    assert tomllib.loads(Path("s.toml").read_text())["training"] == {"epochs": 1}
    assert find_key_notices(load_study(Path("s.toml"))) == []


@pytest.mark.parametrize("delta", [1e-3, 1e-30])
def test_unusual_delta_is_explained(delta):
    text = f'name = "s"\nprivacy.epsilon = 1\nprivacy.delta = {delta}\nrounds.last = 1'
    assert warned_keys(parse_study(text, "s.toml")) == ["privacy.delta"]
