"""Canary values in the sites' tables appear in no message or file that is meant for others."""

import random
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import torch
from click.testing import CliRunner

import appliance
from appliance.cli.main import main
from appliance.common.absence_reasons import ABSENCE_TEXTS
from appliance.config.config import load
from appliance.protocol.settings import Data, ExchangeName, Rounds, TaskSettings
from tests.canary_search import found_in
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import NodeProcess, plan
from tests.end_to_end.process.waiting import until

INCOMES = (73519.640625, 28467.318359375)
"""Only two, since any four bytes may occur in ciphertext by chance."""
NAME, TOWN, BAD_CELL = "Wilhelmina Quastenflosser", "Obergrumpfingen", "Zebulon owes 4711"
CANARIES = (*INCOMES, *(str(income)[:7] for income in INCOMES), NAME, TOWN, BAD_CELL)
OPTIONS = {"label": "repaid", "classes": ["no", "yes"], "numbers": ["income"], "categories": {"town": 4}, "hidden": []}
ROUTES = ("status", "lineage", "studies", "history", "elections", "members")


def _table(path: Path, last_line: str = "") -> Data:
    rng = random.Random(path.name)
    lines = [f"{NAME},{TOWN},{rng.choice(INCOMES)},{rng.choice(['no', 'yes'])}\n" for _ in range(150)]
    path.write_text("name,town,income,repaid\n" + "".join(lines) + last_line)
    return Data("table", path)


def _exports(node: NodeProcess, version: int, folder: Path) -> Iterator[tuple[str, bytes]]:
    folder.mkdir()
    for command in (
        ["model", "export", str(version), "--out", str(folder / "model.safetensors")],
        ["model", "export", str(version), "--out", str(folder / "model.pt2"), "--format", "torch"],
        ["model", "export", str(version), "--out", str(folder / "model.onnx"), "--format", "onnx"],
        ["evidence", "tabular", "--out", str(folder / "evidence.json")],
    ):
        result = CliRunner().invoke(main, [*command, "--config", str(node.config_path)])
        assert result.exit_code == 0, result.output
    return ((file.name, file.read_bytes()) for file in folder.iterdir())


@pytest.mark.parametrize(
    ("exchange", "bad_line"),
    [
        ("sum", f"{NAME},{TOWN},{BAD_CELL},no\n"),
        pytest.param("sealed", f"{NAME},{TOWN},{INCOMES[0]},{BAD_CELL}\n", marks=pytest.mark.release),
    ],
    ids=["sum-bad number", "sealed-bad label"],
)
def test_canary_values_appear_in_no_message_export_or_peer_log(
    make_cluster: MakeCluster, tmp_path: Path, exchange: ExchangeName, bad_line: str
) -> None:
    tables = (*(_table(tmp_path / f"site{number}.csv") for number in range(3)), _table(tmp_path / "bad.csv", bad_line))
    small = plan(4, rounds=Rounds(last=2, interval_s=0.2, deadline_s=60.0), exchange=exchange)
    cluster = make_cluster(
        msgspec.structs.replace(
            small, data=tables[0], data_per_node=tables, task=TaskSettings("tabular", options=OPTIONS)
        )
    )
    *healthy, failing = cluster.nodes.values()
    for node in cluster.nodes.values():
        node.module = "tests.end_to_end.process.message_recording_node"
        # All rows are one person's, so even a value in every row is rare.
        [dataset] = load(node.config_path).data
        result = CliRunner().invoke(main, ["data", "publish", dataset, "--yes", "--config", str(node.config_path)])
        assert result.exit_code == 0, result.output
    cluster.start()
    cluster.wait_initial_model(within_s=300)

    responses: dict[bytes, str] = {}

    def has_finished() -> bool:
        for node in cluster.nodes.values():
            for path in ("/metrics", *(f"/v1/{route}" for route in ROUTES if node is not failing)):
                responses[node.api.get(path)] = f"{node.name}'s {path}"
        return all(node.api.study("tabular").view.state == "finished" for node in healthy)

    until(has_finished, "the study ends without the failing site", within_s=300)
    # The failing site's operator reads the cell. The others learn only that the task failed. Their status shows either
    # only until the study ends, which may take a second, so this reads the log and the lineage.
    assert BAD_CELL.lower() in failing.log().lower()  # labels are compared in lower case
    assert any(entry.absent.get(failing.name) == ABSENCE_TEXTS["task"] for entry in healthy[0].lineage())
    api_outputs = {f"{source}, answer {number}": content for number, (content, source) in enumerate(responses.items())}
    api_outputs["the failing site's /healthz"] = failing.api.get("/healthz")
    api_outputs["the failing site's evidence"] = b"".join(failing.api.evidence_chunks("tabular"))
    descriptions = healthy[0].api.datasets()
    assert all(site.datasets for site in descriptions)
    api_outputs["the descriptions"] = msgspec.json.encode(descriptions)
    exports = dict(_exports(healthy[0], healthy[0].lineage()[-1].version, tmp_path / "exports"))
    cluster.close()

    sent = {
        f"{kind} of {node.name}": (node.folder / f"sent.{kind}").read_bytes()
        for node in healthy
        for kind in ("messages", "frames", "envelopes")
    } | {f"{file.name} of the failing site": file.read_bytes() for file in failing.folder.glob("sent.*")}
    assert sent["sent.messages of the failing site"]
    logs = {f"log of {node.name}": node.log().encode() for node in healthy}
    for source, content in (api_outputs | exports | sent | logs).items():
        assert found_in(content, CANARIES) == set(), source
    paths = [str(tmp_path), *(str(Path(module.__file__ or "").parent) for module in (appliance, torch))]
    for source, content in (exports | sent).items():
        assert found_in(content, paths) == set(), source
    assert found_in((tmp_path / "bad.csv").read_bytes(), CANARIES) == set(CANARIES), "the search finds what is there"
