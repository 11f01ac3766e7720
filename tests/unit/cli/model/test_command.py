"""``p2pfl-node model`` against a fake node: list, export, predict, diff and rollback."""

import asyncio
import csv
import json
import os
import re
import shutil
import subprocess
import sys
import warnings
from functools import partial
from pathlib import Path
from unittest import mock

import msgspec
import numpy as np
import pandas as pd
import pytest
import safetensors.torch
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.common.ids import Version, compute_digest
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.summary.performance import build_performance
from appliance.protocol.settings import Data, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.sdk import prediction_process
from appliance.sdk.node import Node
from appliance.sdk.views.data import DataView
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.summary import ResultSummary
from appliance.task_types.tabular_options import parse_options
from appliance.trainer import datasets
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.personalization.store import EnsembleWeights, LocalModelRecord, LocalModelStore
from appliance.trainer.tabular import task as tabular
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.shared_tensors import Network
from tests.ports import free_ports
from tests.unit.cli.model.command_helpers import _error_message, _invoke
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.fake import FakeNode, served

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory) -> list[bytes]:
    """Two real models."""
    task = AnnTask(datasets.load(Data(shards=20), tmp_path_factory.mktemp("data")))
    return [Trainer(Training(seed=seed), task).initial_model() for seed in (1, 2)]


def network(weights: bytes) -> nn.Module:
    """Return the paper's network with these weights."""
    task = AnnTask(datasets.load(Data(shards=20), Path("unused")))
    return Network(task, 0).load(weights)


@pytest.fixture
def fake(weights: list[bytes]) -> FakeNode:
    """A node with four versions: version 0 is not stored, and the newest is a rollback to version 2."""
    node = FakeNode()
    digests = [compute_digest(b"gone"), *map(compute_digest, weights)]
    node.entries = [
        msgspec.structs.replace(
            entry(version, 0.9), digest=digests[version], base=digests[version - 1] if version else None
        )
        for version in range(3)
    ]
    node.entries.append(
        msgspec.structs.replace(
            entry(3), digest=digests[2], base=digests[2], rolled_back_to=2, because="accuracy fell from 0.9 to 0.5"
        )
    )
    node.bytes = dict(zip(digests[1:], weights, strict=True))
    node.details = [details(Study("digits"))]
    return node


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The directory of a node's configuration."""
    return create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))[0].parent


# --- list -------------------------------------------------------------------------------------------------------------


async def test_list_shows_stored_versions_and_rollbacks(folder: Path, fake: FakeNode) -> None:
    fake._roll_back(1)
    result = await _invoke(folder, fake, "list")
    lines = result.stdout.splitlines()
    assert [line.split()[0] for line in lines] == ["version", "0", "1", "2", "3", "rolled", "4", "rolled"]
    assert ["yes" in line for line in lines[1:5]] == [False, True, True, True]
    assert lines[5].strip() == "rolled back to version 2: accuracy fell from 0.9 to 0.5"
    assert lines[7].strip() == "rolled back to version 1: an operator asked for it"
    assert max(len(line) for line in lines) <= 120
    as_json = json.loads((await _invoke(folder, fake, "list", "--json")).stdout)
    assert [(entry["version"], entry["here"], entry["rolled_back_to"]) for entry in as_json] == [
        (0, False, None),
        (1, True, None),
        (2, True, None),
        (3, True, 2),
        (4, True, 1),
    ]
    assert msgspec.convert(as_json, list[LineageEntry]) == fake.lineage()


# --- export -----------------------------------------------------------------------------------------------------------


async def test_export_writes_committed_weights_and_metadata(
    folder: Path, fake: FakeNode, tmp_path: Path, weights: list[bytes]
) -> None:
    out = tmp_path / "m1.safetensors"
    result = await _invoke(folder, fake, "export", 1, "--out", out)
    assert result.exit_code == 0, result.output
    assert out.read_bytes() == weights[0]
    metadata = json.loads((tmp_path / "m1.safetensors.json").read_text())
    assert (metadata["cluster"], metadata["version"], metadata["digest"]) == ("p2pfl", 1, compute_digest(weights[0]))
    assert metadata["format"] == "safetensors"
    assert msgspec.convert({**metadata["lineage"], "here": False}, LineageEntry) == fake.entries[1]


@pytest.mark.parametrize(("name", "is_misleading"), [("m.pt", True), ("m.pth", True), ("m.safetensors", False)])
async def test_export_with_pytorchs_suffix_prints_the_line_that_loads_it(folder, fake, tmp_path, name, is_misleading):
    result = await _invoke(folder, fake, "export", 1, "--out", tmp_path / name)
    assert result.exit_code == 0
    assert (f"load_file('{tmp_path / name}')" in result.stderr) == is_misleading


@pytest.mark.parametrize("is_withheld", [False, True])
async def test_export_omits_the_metrics_that_the_report_withholds(folder, fake, tmp_path, is_withheld):
    total = build_performance("all", fake.entries[1].metrics, "other", role="mixed", sites=["node0"])
    total = msgspec.structs.replace(total, is_withheld=is_withheld)
    fake.summaries["digits"] = ResultSummary(study="digits", is_final=True, groups=[total])
    await _invoke(folder, fake, "export", 1, "--out", tmp_path / "m")
    lineage = json.loads((tmp_path / "m.json").read_text())["lineage"]
    assert (lineage.get("metrics") is None) is is_withheld


async def test_export_overwrites_only_with_force(
    folder: Path, fake: FakeNode, tmp_path: Path, weights: list[bytes]
) -> None:
    out = tmp_path / "m.safetensors"
    for name in ("m.safetensors", "m.safetensors.json"):
        (tmp_path / name).write_text("mine")
        message = _error_message(await _invoke(folder, fake, "export", 1, "--out", out))
        assert message.startswith(f"{tmp_path / name} already exists; use --force")
        (tmp_path / name).unlink()
    out.write_text("mine")
    assert (await _invoke(folder, fake, "export", 1, "--out", out, "--force")).exit_code == 0
    assert out.read_bytes() == weights[0]


@pytest.mark.parametrize("version", [0, 9])
async def test_export_of_unavailable_version_writes_nothing(
    folder: Path, fake: FakeNode, tmp_path: Path, version: Version
) -> None:
    out = tmp_path / "m.safetensors"
    message = _error_message(await _invoke(folder, fake, "export", version, "--out", out))
    assert f"version {version} is not stored on this node" in message or "version 9 is not in the lineage" in message
    assert not out.exists()


async def test_export_rejects_model_with_wrong_digest(folder: Path, fake: FakeNode, tmp_path: Path) -> None:
    fake.bytes[fake.entries[1].digest] = b"others"
    message = _error_message(await _invoke(folder, fake, "export", 1, "--out", tmp_path / "m"))
    assert "does not match version 1" in message


async def test_exported_torch_program_matches_network_output(
    folder: Path, fake: FakeNode, tmp_path: Path, weights: list[bytes]
) -> None:
    out = tmp_path / "m1.pt2"
    fake.details = [details(Study("digits"))]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch's internal warnings
        result = await _invoke(folder, fake, "export", 1, "--out", out, "--format", "torch")
        assert result.exit_code == 0, result.output
        extra = {"p2pfl-node.json": ""}
        program = torch.export.load(out, extra_files=extra).module()
    images = torch.randint(0, 256, (4, 28, 28), dtype=torch.uint8)  # the dataset's raw format
    with torch.inference_mode():
        assert torch.allclose(program(images), network(weights[0])(images / 255), atol=1e-6)
    metadata = json.loads((tmp_path / "m1.pt2.json").read_text())
    assert json.loads(extra["p2pfl-node.json"]) == metadata
    assert (metadata["version"], metadata["format"], metadata["task"]["name"]) == (1, "torch", "ann")
    assert metadata["torch"] == torch.__version__


# --- predict ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def loans(fake: FakeNode) -> FakeNode:
    """A node whose version 1 predicts repayment for any positive income."""
    options: dict[str, object] = {"label": "repaid", "classes": ["no", "yes"], "numbers": ["income"], "hidden": []}
    task = tabular.build_network(parse_options(options))
    task.load_state_dict(
        {"0.pooled": torch.zeros(4, 2), "1.weight": torch.tensor([[0.0] * 3, [9.0, 0, 0]]), "1.bias": torch.zeros(2)}
    )
    content = safetensors.torch.save(dict(task.state_dict()))
    fake.details = [details(Study("digits", task=TaskSettings("tabular", options=options)))]
    fake.entries[1] = msgspec.structs.replace(fake.entries[1], digest=compute_digest(content))
    fake.bytes[compute_digest(content)] = content
    return fake


async def test_predict_writes_class_and_probabilities_for_each_row(
    folder: Path, loans: FakeNode, tmp_path: Path
) -> None:
    new, out = tmp_path / "new.csv", tmp_path / "said.csv"
    new.write_text("customer;income\n007;-1,50\n008;2,5\n009;3\n")
    result = await _invoke(folder, loans, "predict", 1, new, "--out", out)
    assert result.exit_code == 0, result.output
    assert [line.split() for line in result.stdout.splitlines()] == [
        [f"{out}:", "3", "rows"],
        ["1", "no"],
        ["2", "yes"],
        "predicted by the global model only: this site has not trained a local model".split(),  # noqa: SIM905
    ]
    first, *rows = csv.reader(out.read_text().splitlines(), delimiter=";")
    assert first == ["customer", "income", "repaid_predicted", "repaid_no", "repaid_yes"]
    assert [row[:3] for row in rows] == [["007", "-1,50", "no"], ["008", "2,5", "yes"], ["009", "3", "yes"]]
    assert all(sum(float(cell.replace(",", ".")) for cell in row[3:]) == pytest.approx(1) for row in rows)


@pytest.fixture
def local_model(folder: Path, loans: FakeNode) -> LocalModelRecord:
    """A local model that predicts the opposite of the global model, with ensemble weight 0.9."""
    study = loans.details[0].study
    network = tabular.build_network(parse_options(study.task.options))
    network.load_state_dict(
        {"0.pooled": torch.zeros(4, 2), "1.weight": torch.tensor([[9.0, 0, 0], [0.0] * 3]), "1.bias": torch.zeros(2)}
    )
    files = LocalModelStore(folder / "state" / "trainer")
    model = files.put_model("digits", safetensors.torch.save(dict(network.state_dict())))
    record = LocalModelRecord(study, model=model, parts={loans.entries[1].digest: EnsembleWeights(0.9, [0.0, 0.0])})
    files.put(record)
    return record


@pytest.fixture(autouse=True)
def _no_kept_process():
    yield
    prediction_process.stop_idle_processes()


async def test_further_predictions_share_a_process_and_keep_no_answer(folder, loans, local_model):
    predict = partial(Node(folder / "node.toml").predict, "digits", pd.DataFrame({"income": [3]}), version=1)

    async with served(loans, folder / "state"):
        personalized = await asyncio.to_thread(predict)
        [process] = prediction_process._idle
        shutil.rmtree(folder / "state" / "trainer")
        common = await asyncio.to_thread(predict)

        loans.details = []
        with pytest.raises(OperatorError, match="digits"):
            await asyncio.to_thread(predict)

    assert prediction_process._idle == [process]
    assert [*personalized.repaid_yes, *common.repaid_yes] == pytest.approx([0.1, 1], abs=1e-3)


async def test_prediction_ends_when_its_caller_is_killed(folder, loans, tmp_path):
    os.mkfifo(tmp_path / "rows.csv")
    (tmp_path / "first.csv").write_text("income\n3\n")
    code = f"""
import os
from p2pfl_node import Node
node = Node({str(folder / "node.toml")!r})
node.predict("digits", "first.csv", version=1)
if not os.fork():  # like a worker of a DataLoader, which outlives the caller
    os.close(2)
    os.read(0, 1)
    os._exit(0)
node.predict("digits", "rows.csv", version=1)
"""
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}

    async with served(loans, folder / "state"):
        caller = await asyncio.create_subprocess_exec(sys.executable, "-W", "ignore", "-c", code, cwd=tmp_path, **pipes)
        with await asyncio.to_thread((tmp_path / "rows.csv").open, "w"):  # the prediction now waits for rows
            caller.kill()
            stderr = await caller.stderr.read()  # the prediction's process holds this pipe
        await caller.communicate(b"end")

    assert b"Traceback" not in stderr


@pytest.mark.release
async def test_prediction_follows_a_new_directory_and_umask_and_survives_its_process(
    folder, loans, tmp_path, monkeypatch
):
    predict = partial(Node(folder / "node.toml").predict, "digits", pd.DataFrame({"income": [3]}), version=1)

    async with served(loans, folder / "state"):
        await asyncio.to_thread(predict)
        prediction_process._idle[0]._process.kill()
        await asyncio.to_thread(predict)

        monkeypatch.chdir(tmp_path)
        await asyncio.to_thread(predict, out="moved.csv")
        umask = os.umask(0o077)
        try:
            await asyncio.to_thread(predict, out="private.csv")
        finally:
            os.umask(umask)

    assert (tmp_path / "moved.csv").exists()
    assert (tmp_path / "private.csv").stat().st_mode & 0o077 == 0
    assert len(prediction_process._idle) == 1


@pytest.mark.release
async def test_predictions_for_a_frame_have_its_index_and_leave_no_file(folder, loans, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    frame = pd.DataFrame({"income": [-1.5, None, 3], "note": [7, None, "Total"]}, index=[9, 2, 9])

    async with served(loans, folder / "state"):
        files = set(tmp_path.rglob("*"))
        predictions = await asyncio.to_thread(Node(folder / "node.toml").predict, "digits", frame, version=1)
        assert set(tmp_path.rglob("*")) == files

    assert predictions.index.tolist() == [9, 2, 9]
    assert predictions.repaid_yes.tolist() == pytest.approx([0, 0.5, 1], abs=1e-3)


async def test_predict_uses_personalized_model_unless_common_is_given(
    folder: Path, loans: FakeNode, local_model: LocalModelRecord, tmp_path: Path
) -> None:
    new, out = tmp_path / "new.csv", tmp_path / "said.csv"
    new.write_text("income\n-1.5\n3\n")
    predictions = {}
    for flag in ("--force", "--common"):
        result = await _invoke(folder, loans, "predict", 1, new, "--out", out, "--force", flag)
        assert result.exit_code == 0, result.output
        predictions[flag] = [float(row["repaid_yes"]) for row in csv.DictReader(out.read_text().splitlines())]
        is_personalized = result.stdout.splitlines()[-1] == "predicted by the global and the local model"
        assert is_personalized == (flag == "--force")
    assert predictions["--common"] == pytest.approx([0, 1], abs=1e-3)
    assert predictions["--force"] == pytest.approx([0.9, 0.1], abs=1e-3)


@pytest.mark.parametrize("is_personalized", [True, False])
async def test_node_predict_says_whether_the_local_model_took_part(
    folder, loans, local_model, tmp_path, caplog, is_personalized
):
    frame = pd.DataFrame({"income": [-1.5, 3]})
    predict = partial(Node(folder / "node.toml").predict, "digits", frame, version=1, common=not is_personalized)

    async with served(loans, folder / "state"):
        predictions = await asyncio.to_thread(predict)
        caplog.clear()
        await asyncio.to_thread(predict, out=tmp_path / "said.csv")

    assert predictions.attrs["personalized"] is is_personalized
    assert predictions.attrs["summary"].replace("\n", "").isprintable()
    warnings = [
        record for record in caplog.records if (record.name, record.levelname) == ("appliance.sdk.node", "WARNING")
    ]
    assert len(warnings) == is_personalized


async def test_export_of_an_evaluation_names_its_model(folder, loans, tmp_path):
    [trained] = loans.details
    study = msgspec.structs.replace(trained.study, rounds=Rounds(last=0), initial="study:risk")
    loans.details = [msgspec.structs.replace(trained, study=study, source_study="risk", source_version=7)]

    result = await _invoke(folder, loans, "export", 1, "--out", tmp_path / "model")
    assert result.exit_code == 0, result.output
    assert json.loads((tmp_path / "model.json").read_text())["source"] == {"study": "risk", "version": 7}


async def test_exported_program_of_an_evaluation_names_its_model(folder, loans, tmp_path, monkeypatch):
    [trained] = loans.details
    study = msgspec.structs.replace(trained.study, rounds=Rounds(last=0), initial="study:risk")
    loans.details = [msgspec.structs.replace(trained, study=study, source_study="risk", source_version=7)]
    export_program = mock.Mock(return_value=b"program")  # tracing takes seconds
    monkeypatch.setattr("appliance.trainer.export.program.export_program", export_program)

    result = await _invoke(folder, loans, "export", 1, "--out", tmp_path / "model", "--format", "torch")
    assert result.exit_code == 0, result.output
    _, _, embedded_files, *_ = export_program.call_args.args
    metadata = json.loads(embedded_files["p2pfl-node.json"])
    assert metadata.get("source") == {"study": "risk", "version": 7}


async def test_export_own_writes_personalized_torch_program(
    folder: Path, loans: FakeNode, local_model: LocalModelRecord, tmp_path: Path
) -> None:
    (tmp_path / "loans.csv").write_text("income,repaid\n" + "1,yes\n-2,no\n" * 20)
    with (folder / "node.toml").open("a") as file:
        file.write(f'\n[data.loans]\nsource = "table"\npath = "{tmp_path / "loans.csv"}"\n')
    task = msgspec.structs.replace(loans.details[0].study.task, data="loans")
    loans.details = [details(msgspec.structs.replace(loans.details[0].study, task=task))]
    out = tmp_path / "own.pt2"
    refused = _error_message(await _invoke(folder, loans, "export", 1, "--out", out, "--own"))
    assert refused.startswith("--own ")
    assert refused.endswith("add --format torch")
    result = await _invoke(folder, loans, "export", 1, "--out", out, "--own", "--format", "torch")
    assert result.exit_code == 0, result.output
    program = torch.export.load(out).module()
    assert program(torch.tensor([[-1.5], [3.0]])).exp()[:, 1].tolist() == pytest.approx([0.9, 0.1], abs=1e-3)
    metadata = json.loads((tmp_path / "own.pt2.json").read_text())
    assert metadata["warning"].endswith("it should not leave that site")
    assert "answer" not in metadata["lineage"]


async def test_predict_for_regression_writes_intervals_and_prints_total(
    folder: Path, fake: FakeNode, tmp_path: Path
) -> None:
    options: dict[str, object] = {"label": "cost", "numbers": ["days"], "hidden": []}
    task = tabular.build_network(parse_options(options))
    pooled = torch.tensor([[9.0, 9, 9], [0, 0, 0], [0, 0, 1000], [1, 1, 100]])
    weight = torch.tensor([[1.0, 0, 0], [0, 0, 0], [2.0, 0, 0]])
    task.load_state_dict({"encoder.pooled": pooled, "layers.0.weight": weight, "layers.0.bias": torch.zeros(3)})
    content = safetensors.torch.save(dict(task.state_dict()))
    fake.details = [details(Study("digits", task=TaskSettings("tabular", options=options)))]
    fake.entries[1] = msgspec.structs.replace(fake.entries[1], digest=compute_digest(content))
    fake.bytes[compute_digest(content)] = content
    new, out = tmp_path / "new.csv", tmp_path / "said.csv"
    new.write_text("days\n1\n2\n")
    result = await _invoke(folder, fake, "predict", 1, new, "--out", out)
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines() == [f"{out}: 2 rows", "    2300 predicted total", "    1150 predicted mean"]
    first, *rows = csv.reader(out.read_text().splitlines())
    assert first == ["days", "cost_predicted", "cost_low", "cost_high"]
    assert [[float(value) for value in row] for row in rows] == [[1, 1100, 1000, 1200], [2, 1200, 1000, 1400]]


async def test_predict_rejects_existing_output_missing_column_and_non_tabular_study(
    folder: Path, loans: FakeNode, tmp_path: Path
) -> None:
    new, out = tmp_path / "new.csv", tmp_path / "said.csv"
    new.write_text("customer,earned\n1,2\n")
    assert _error_message(await _invoke(folder, loans, "predict", 1, new, "--out", new)).startswith(
        f"{new} already exists"
    )
    message = _error_message(await _invoke(folder, loans, "predict", 1, new, "--out", out))
    assert f"the study {loans.entries[-1].study} (--study" in message
    assert message.endswith(f"{new} has no column income; it has customer, earned")
    loans.details = [details(Study("digits"))]
    message = _error_message(await _invoke(folder, loans, "predict", 1, new, "--out", out))
    assert "digits does not use tabular data" in message
    assert not out.exists()


# --- diff -------------------------------------------------------------------------------------------------------------


async def test_diff_prints_distances_and_cosine_similarity(folder: Path, fake: FakeNode, weights: list[bytes]) -> None:
    result = await _invoke(folder, fake, "diff", 1, 2)
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    assert [line.split()[0] for line in lines[1:8]] == [
        *("hidden1.bias", "hidden1.weight", "hidden2.bias", "hidden2.weight", "output.bias", "output.weight", "all")
    ]
    first, second = ({**network(content).state_dict()} for content in weights)
    expected = float(np.linalg.norm((second["output.bias"] - first["output.bias"]).numpy().astype(np.float64)))
    assert float(lines[5].split()[1]) == pytest.approx(expected, rel=1e-4)
    assert re.fullmatch(r"cosine similarity of A and B: -?0\.0\d+", lines[8])
    assert lines[9:11] == ["version 1: accuracy 0.9000, loss 1.0000", "version 2: accuracy 0.9000, loss 1.0000"]
    assert "unknown" in lines[11], "this node does not say whether the data has changed"
    same = (await _invoke(folder, fake, "diff", 2, 3)).stdout.splitlines()
    assert same[7].split() == ["all", "0", "0", "0"]
    assert same[8] == "cosine similarity of A and B: 1.000000"


# --- rollback ---------------------------------------------------------------------------------------------------------


async def test_rollback_waits_for_commit(folder: Path, fake: FakeNode) -> None:
    result = await _invoke(folder, fake, "rollback", 1)
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines()[-1].startswith("version 4 is a copy of version 1;")
    fake.refusal = "version 1 is not stored on this node"
    assert _error_message(await _invoke(folder, fake, "rollback", 1)) == fake.refusal


async def test_rollback_and_export_warn_after_change_of_data(folder: Path, fake: FakeNode) -> None:
    data = DataView(changed_at=2, selection_warning="restarted")
    latest = msgspec.structs.replace(fake.status().model, version=3)
    view = msgspec.structs.replace(fake.details[0].view, data=data, model=latest)
    fake.details = [msgspec.structs.replace(fake.details[0], view=view)]

    assert "Warning" in (await _invoke(folder, fake, "rollback", 1)).stderr
    assert "Warning" not in (await _invoke(folder, fake, "rollback", 2)).stderr
    assert "restarted" in (await _invoke(folder, fake, "export", "latest", "--out", folder / "a")).stderr
    assert "restarted" not in (await _invoke(folder, fake, "export", 1, "--out", folder / "b")).stderr


async def test_rollback_fails_when_not_committed(folder: Path, fake: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier rollback to the same version must not be mistaken for this one."""
    monkeypatch.setattr("appliance.cli.model.command.COMMIT_TIMEOUT_S", 0.3)
    fake._roll_back(1)
    monkeypatch.setattr(fake, "_roll_back", lambda version: None)
    result = await _invoke(folder, fake, "rollback", 1)
    assert result.exit_code == 1
    assert "the rollback to version 1 was not committed" in result.stderr


async def test_export_fits_the_terminal(
    folder: Path, fake: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = await _invoke(folder, fake, "export", 1, "--out", "mortality.safetensors")
    assert max(map(len, result.stdout.splitlines())) <= 80
