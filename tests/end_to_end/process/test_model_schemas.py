"""On a real node, a model's schema follows it through training and export into other studies."""

import json

import numpy as np
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.aggregation.model_schema import read_schema
from appliance.cli.main import main
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Data
from appliance.study_setup.study_file import load_study, read_initial_model, render_study, study_from_mapping
from p2pfl_node import Node
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.model_schemas_helpers import make_study
from tests.end_to_end.process.waiting import until


@pytest.mark.timeout(300)
def test_model_is_accepted_only_with_its_own_columns(make_cluster, tmp_path):
    cluster = make_cluster(plan(1))
    node, table = cluster["node0"], tmp_path / "rows.csv"
    values = np.random.default_rng(0).normal(size=(400, 2))
    table.write_text("age,weight,sick\n" + "".join(f"{a},{b},{'yes' if a > b else 'no'}\n" for a, b in values))
    node.reconfigure(data={"rows": Data("table", table)}, studies=replace(node.config.studies, first=None))
    cluster.start()
    cluster.wait_leader()
    client = Node(node.config_path)

    def command(*words):
        return CliRunner().invoke(main, [*map(str, words), "--config", str(node.config_path)])

    def run(study):
        name = client.start(study)
        until(lambda: node.api.study(name).view.state == "finished", f"the end of {name}", within_s=120)
        return node.lineage(name)[-1]

    trained, file = run(make_study("first", last=1)), tmp_path / "model.safetensors"
    assert command("model", "export", trained.version, "--out", file).exit_code == 0
    assert compute_digest(file.read_bytes()) == trained.digest
    assert read_schema(file.read_bytes()) is not None
    assert json.loads((tmp_path / "model.safetensors.json").read_text())["schema"]["numbers"] == ["age", "weight"]

    classes = command("model", "list", "--classes")
    assert classes.exit_code == 0
    row = next(line.split() for line in classes.output.splitlines() if line.startswith("yes"))
    assert float(row[2]) == pytest.approx(100 * trained.metrics.sensitivity, abs=0.06)

    study_file = tmp_path / "swapped.toml"
    study_file.write_text(render_study(study_from_mapping(make_study("swapped", initial=str(file)))))
    assert read_schema(read_initial_model(load_study(study_file), tmp_path)).label == "sick"
    (tmp_path / "model.safetensors.json").unlink()
    for initial in ("study:first", str(file)):
        swapped = study_from_mapping(make_study("swapped", initial=initial, numbers=["weight", "age"]))
        study_file.write_text(render_study(swapped))
        for words in (["check"], ["study", "start"]):
            result = command(*words, study_file)
            assert (result.exit_code, "[age, weight]" in result.output) == (1, True), result.output
    assert run(make_study("again", initial=str(file))).metrics == trained.metrics
