"""``simulate`` applies a cluster's rules, starts each run afresh, and names what it can't reproduce."""

import re
import shutil
import sys
from pathlib import Path

import joblib
import numpy as np
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.config.config import load
from appliance.consent.code_origins import CodeOrigin, write_origins
from appliance.protocol.settings import Data
from appliance.simulation.simulation import Simulation
from appliance.study_setup.study_file import load_study
from appliance.trainer.loading.task_code import code_digest

pytestmark = pytest.mark.slow

TASK = 'name = "tabular"\noptions = { label = "y", classes = [0, 1], numbers = ["a", "b"] }'
SHARDS = ("--sites=3", "--data=table:t.csv")
CONFIGS = tuple(f"--config=c/node{number}/node.toml" for number in range(3))
TASKS = Path(__file__).parents[2] / "end_to_end" / "process" / "tasks"
SEALED = 'privacy.exchange = "sealed"'
SCRIPT = """\
import pathlib
import numpy as np
from p2pfl_node import Site

for count, work in enumerate(Site().work(initial={"w": np.zeros(2)})):
    pathlib.Path(f"file{len(list(pathlib.Path().glob('file*')))}").touch()
    loss = 1 / (count + len(list(pathlib.Path().glob("file*"))))
    work.submit(work.weights, samples=2000, metrics={"loss": loss}, epsilon=EPSILON)
"""


@pytest.fixture(autouse=True)
def _table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])
    rows = np.random.default_rng(0).normal(size=(600, 2))
    Path("t.csv").write_text("a,b,y\n" + "".join(f"{a:.3f},{b:.3f},{int(a * b > 0)}\n" for a, b in rows))
    with joblib.parallel_config("sequential"):
        yield


@pytest.fixture
def nodes():
    run("init", "c", "--nodes=3", "--data=table:t.csv")


def run(*words, status=0):
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


def write(text="", task=TASK, last=2):
    Path("s.toml").write_text(f'name = "s"\nrounds.last = {last}\n{text}\n[task]\ndata = "table"\n{task}\n')


def configure(number, section, line):
    file = Path(f"c/node{number}/node.toml")
    text = file.read_text()
    heading = f"\n[{section}]"
    if heading not in text:
        text += f"{heading}\n"
    file.write_text(text.replace(heading, f"{heading}\n{line}"))


def write_plugin(text=""):
    write(text, task=f'name = "stateful:Stateful"\ncode = "{code_digest("stateful:Stateful", TASKS)}"')


def write_script(epsilon, text=""):
    Path("source").mkdir()
    Path("source/train.py").write_text(SCRIPT.replace("EPSILON", str(epsilon)))
    run("study", "new", "s", "--bundle=source", "--task=train.py", CONFIGS[0])
    bundle = load_study(Path("s.toml")).task.bundle
    write(f'rounds.watch = "loss"\n{text}', f'name = "script"\nbundle = "{bundle}"\noptions.script = "train.py"')


def simulate(*words, status=0):
    return run("simulate", "s.toml", *words, status=status)


def curves(output):
    return [line.split()[1:] for line in output.splitlines() if line[:11].strip().isdigit()]


def last_models(runs=1):
    study = load_study(Path("s.toml"))
    sites = [Data("table", Path("t.csv"), shard=number, shards=3) for number in range(3)]
    simulation = Simulation(study, sites, Path("cache"), TASKS)
    models = []
    for _ in range(runs):
        list(simulation.run(2, study.aggregation))
        models.append(simulation.last_model)
    return models


@pytest.mark.parametrize("last", [0, 1])
def test_run_starts_from_initial_and_warns_that_its_training_rows_are_unknown(last):
    write("training.learning_rate = 0.03")
    Path("trained.safetensors").write_bytes(last_models()[0])
    untrained, _, trained = curves(simulate(*SHARDS))

    write('initial = "trained.safetensors"', last=last)
    output = simulate(*SHARDS)
    assert curves(output)[0] == trained != untrained
    assert "initial:" in output

    write('initial = "trained.safetensors"', TASK.replace('"a", "b"', '"b", "a"'))
    assert "initial:" in simulate(*SHARDS, status=1)


@pytest.mark.parametrize(
    "line",
    [
        'initial = "missing.safetensors"',
        'initial = "t.csv"',
        'initial = "study:earlier"',
        'rounds.watch = "RMSE"',
        f"aggregation.most_samples = 10\n{SEALED}",
    ],
)
def test_study_that_would_not_start_or_train_is_refused_by_its_key(line):
    write(line)
    assert line.split()[0] in simulate(*SHARDS, status=1)


@pytest.mark.parametrize(
    "line",
    [
        "rounds.quorum = 4",
        "rounds.deadline_s = 5",
        'privacy.sites = ["a", "b", "c"]',
        'delivery.compression = "int8"\nprivacy.exchange = "sum"',
    ],
)
def test_key_that_is_not_reproduced_is_named_only_if_it_is_set(line):
    write()
    assert line.split()[0] not in simulate(*SHARDS)
    write(line)
    assert line.split()[0] in simulate(*SHARDS)


def test_sealed_updates_are_compressed_and_their_error_ends_with_the_run():
    write(SEALED)
    (exact,) = last_models()
    write(f'delivery.compression = "int8"\n{SEALED}')
    first, second = last_models(runs=2)
    assert first == second != exact


def test_task_that_exits_fails_the_run_with_its_site_and_file():
    Path("code").mkdir()
    source = (TASKS / "stateful.py").read_text().replace("self.steps += 1", "raise SystemExit(0)")
    Path("code/exiting.py").write_text(source)
    code = Path("code").absolute()
    write(task=f'name = "exiting:Stateful"\ncode = "{code_digest("exiting:Stateful", code)}"')

    output = simulate(*SHARDS, f"--code={code}", status=1)
    assert "site0" in output
    assert "exiting.py" in output


def test_local_layers_and_the_state_of_a_task_end_with_the_run():
    write_plugin()
    first, second = last_models(runs=2)
    assert first == second


@pytest.mark.usefixtures("nodes")
def test_process_and_workspace_of_a_script_end_with_the_run():
    write_script(0.0)
    first, second = zip(*curves(simulate(CONFIGS[0], "--strategy=mean", "--strategy=fedavgm")), strict=True)
    assert first == second
    assert len(set(first)) == 3


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize(("epsilon", "is_accounted"), [(0.0, False), (0.5, True), (9.0, False)])
def test_script_without_an_epsilon_within_the_budget_is_named(epsilon, is_accounted):
    write_script(epsilon, "privacy.epsilon = 8.0")
    simulated = simulate(CONFIGS[0])
    for output in (simulated, run("check", "s.toml", CONFIGS[0])):
        assert ("program reports" not in output) == is_accounted
    assert "±" not in simulated


@pytest.mark.release
@pytest.mark.usefixtures("nodes")
def test_budget_of_a_site_limits_each_run_and_is_not_spent():
    file = Path("c/node2/node.toml")
    file.write_text(file.read_text().replace("[data.table]", "[data.table]\nepsilon = 8.5"))
    files = sorted(Path("c").rglob("*"))

    write()
    assert "node2" in simulate(*CONFIGS, status=1)
    analysis = (
        'name = "statistics"\nkind = "analysis"\noptions = { numbers = ["a"], analyses = [{ method = "count" }] }'
    )
    Path("s.toml").write_text(f'name = "s"\nprivacy.exchange = "sum"\n[task]\ndata = "table"\n{analysis}')
    assert "node2" in simulate(*CONFIGS, status=1)

    write("privacy.epsilon = 8.0")
    assert len(curves(simulate(*CONFIGS, "--strategy=mean", "--strategy=fedadam"))) == 3
    assert sorted(Path("c").rglob("*")) == files


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize("text", ["", 'privacy = { sites = ["node0", "node1"], trusted_sites = true }'])
def test_code_needs_the_consent_of_every_site(text, monkeypatch):
    write_plugin(text)
    simulate(*CONFIGS, f"--code={TASKS}")

    state = load(Path("c/node2/node.toml")).state
    state.mkdir(exist_ok=True)
    study = load_study(Path("s.toml"))
    write_origins(state, [CodeOrigin.of_study(study, by="node0", is_own=False, is_refused=True, is_listed=True)])
    assert "--config c/node2/node.toml" in simulate(*CONFIGS, f"--code={TASKS}", status=1)

    Path("a:b").symlink_to("c")
    monkeypatch.setenv("P2PFL_CONFIG", "a:b/node2/node.toml")
    assert "refused" in simulate(*SHARDS, f"--code={TASKS}", status=1)
    configure(2, "trainer", "unknown = 1")
    assert "P2PFL_CONFIG" in simulate(*SHARDS, f"--code={TASKS}", status=1)


@pytest.mark.usefixtures("nodes")
def test_sites_of_node_files_have_their_names_and_the_rules_of_their_cluster():
    write('privacy = { exchange = "sum", trusted_sites = true }\nrounds.validation_only = ["node1"]')
    assert "node2" in simulate(*CONFIGS[:2])
    assert "twice" in simulate(*CONFIGS, CONFIGS[0], status=1)
    for flag in ("--alpha=1", "--sites=5", "--data=digits", "--decimal=,"):
        assert flag.split("=")[0] in simulate(*CONFIGS, flag, status=1)

    for line in ("rounds.quorum = 4", 'privacy.sites = ["node0", "node1", "other"]'):
        write(line)
        assert simulate(*CONFIGS, status=1).endswith(run("check", "s.toml", CONFIGS[0], status=1))


def test_site_that_is_not_a_member_is_named_and_does_not_count():
    run("init", "c", "--nodes=2", "--data=table:t.csv")
    run("init", "other", "--nodes=3", "--data=table:t.csv")
    configs = (*CONFIGS[:2], "--config=other/node2/node.toml")

    write()
    assert "no member node2" in simulate(*configs, status=1)
    write("privacy.trusted_sites = true")
    assert "no member node2" in simulate(*configs)


@pytest.mark.usefixtures("nodes")
def test_check_fails_only_if_most_samples_rejects_the_update():
    write('aggregation.most_samples = 10\nprivacy.exchange = "sum"')
    run("check", "s.toml", CONFIGS[0])
    write(f"aggregation.most_samples = 10\n{SEALED}")
    assert "most_samples" in run("check", "s.toml", CONFIGS[0], status=1)

    Path("s.toml").unlink()
    write_script(0.0, f"aggregation.most_samples = 10\n{SEALED}")
    assert "most_samples" in run("check", "s.toml", CONFIGS[0], status=1)


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize(("limit", "status"), [(1.0, 1), (7.5, 0), (8.0, 0)])
def test_check_names_a_limit_that_does_not_cover_the_study(limit, status):
    configure(0, "data.table", f"epsilon = {limit}")
    write("privacy.epsilon = 8.0", last=3)

    assert ("[data.table]" in run("check", "s.toml", CONFIGS[0], status=status)) == (limit < 8)
    if status:
        assert "simulated ledger" in simulate(CONFIGS[0], status=1)


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize("kind", ["", 'kind = "analysis"'])
def test_code_of_each_site_is_verified(kind):
    for number in range(3):
        code = load(Path(f"c/node{number}/node.toml")).studies.code
        if code is None:
            code = Path(f"code{number}").absolute()
            configure(number, "studies", f'code = "{code}"')
        code.mkdir(exist_ok=True)
        shutil.copy(TASKS / "stateful.py", code / "copied.py")
    task = f'name = "copied:Stateful"\ndata = "table"\ncode = "{code_digest("copied:Stateful", code)}"\n{kind}'
    sys.path.remove(str(code))
    Path("s.toml").write_text(f'name = "s"\nprivacy.exchange = "sum"\n[task]\n{task}')

    (code / "copied.py").write_text("altered = True")
    assert "node2: task.code" in simulate(*CONFIGS, status=1)


def test_strategy_runs_with_the_quorum_that_it_needs():
    write('rounds.quorum = 3\nprivacy.sites = ["a", "b", "c"]', last=1)
    assert "rounds.quorum = 5" in simulate("--data=table:t.csv", "--sites=5", "--strategy=krum")


@pytest.mark.usefixtures("nodes")
def test_config_whose_data_is_not_used_is_named(monkeypatch):
    write(last=1)
    assert "node0" in simulate(CONFIGS[0], *SHARDS)
    monkeypatch.setenv("P2PFL_CONFIG", "c/node0/node.toml")
    assert "--config" in simulate(status=1)


@pytest.mark.usefixtures("nodes")
def test_gains_name_their_strategy_and_omit_a_site_without_personalization():
    configure(0, "trainer", "personalization = false")
    write(last=1)

    gains = simulate(*CONFIGS[:2], "--strategy=mean", "--strategy=fedavgm", "--alone").partition("Benefit")[2]
    assert "fedavgm" in gains
    assert "node1 " in gains
    assert "node0 " not in gains
    assert "trainer.personalization" in gains


def test_warnings_and_errors_name_a_site_by_its_table(caplog):
    for name, value in (("north", "p"), ("south", "other")):
        Path(f"{name}.csv").write_text(
            "a,b,g,y\n" + "".join(f"{row},{row % 7},{value},{row % 2}\n" for row in range(99))
        )
    tables = ("--data=table:north.csv", "--data=table:south.csv")
    write(task=TASK.replace(" }", ', categories.g = ["p", "q"] }'), last=1)
    assert "south: data table" in simulate(*tables) + caplog.text

    shutil.copy("t.csv", "south.csv")
    assert "south: " in simulate(*tables, status=1)


def test_trees_run_with_the_rounds_that_they_need():
    write('privacy.exchange = "sum"', TASK.replace(" }", ', model = "trees" }'), last=20)
    assert "--rounds" in simulate(*SHARDS, "--rounds=1")


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize(
    "line", [f"aggregation.most_samples = 10\nprivacy.epsilon = 1.0\n{SEALED}", "privacy.epsilon = 8.0"]
)
def test_first_study_that_excludes_the_site_does_not_fail_the_check_of_the_node(line):
    configure(0, "data.table", "epsilon = 1.0")
    write(line, last=3)
    shutil.copy("s.toml", "c/node0/first.toml")
    file = Path("c/node0/node.toml")
    file.write_text(re.sub(r"(?m)^first = .*", "", file.read_text()))
    configure(0, "studies", 'first = "first.toml"')

    assert line.split()[0] in run("check", CONFIGS[0])
    run("check", "s.toml", CONFIGS[0], status=1)


def test_site_that_joined_later_is_a_member_although_no_node_runs():
    run("init", "founded", "--nodes=2", "--data=table:t.csv")
    run("init", "c", "--nodes=3", "--data=table:t.csv")
    configure(2, "cluster", "join = true")
    write()

    founders = [f"--config=founded/node{number}/node.toml" for number in range(2)]
    assert "no member" not in simulate(*founders, CONFIGS[2])
