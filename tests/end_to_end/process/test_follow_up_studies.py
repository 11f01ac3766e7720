"""On real nodes, a follow-up study does not validate on rows that trained its model, or says that it may."""

import re
import shutil

import numpy as np
import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from safetensors.numpy import load_file, save_file

from appliance.cli.main import main
from appliance.protocol.settings import Data
from appliance.study_setup.study_file import render_study, study_from_mapping
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.model_schemas_helpers import make_study


@pytest.mark.release
@pytest.mark.timeout(400)
def test_follow_up_leaves_out_trained_rows_and_tells_the_starting_site(make_cluster, tmp_path):
    cluster = make_cluster(plan(2))
    for index, name in enumerate(("node0", "node1")):
        table, values = tmp_path / f"{name}.csv", np.random.default_rng(index).normal(size=(400, 2))
        table.write_text("age,weight,sick\n" + "".join(f"{a},{b},{'yes' if a > b else 'no'}\n" for a, b in values))
        node = cluster[name]
        node.reconfigure(data={"rows": Data("table", table)}, studies=replace(node.config.studies, first=None))
    cluster.start()
    cluster.wait_leader()
    node = cluster["node0"]

    def command(*words):
        result = CliRunner().invoke(main, [*map(str, words), "--config", str(node.config_path)])
        assert result.exit_code == 0, result.output
        return " ".join(result.output.split())

    def run(name, strategy="mean", **settings):
        study = study_from_mapping(make_study(name, **settings) | {"aggregation": {"strategy": strategy}})
        (file := tmp_path / f"{name}.toml").write_text(render_study(study))
        output = command("study", "start", file, "--wait")
        view = node.api.study(name).view
        notes = [note for note in view.notes if "initial model" in note]
        assert all(
            note in output and note in command("study", "show", name) and note in command("status") for note in notes
        )
        return view.best.metrics.samples, [(re.findall(r"node\d", note), "unknown" in note) for note in notes]

    rows, _ = run("first", "fedavgm", last=1)
    assert run("same", last=1, initial="study:first") == (rows, [])

    file = tmp_path / "model.safetensors"
    command("model", "export", "best", "--study", "first", "--out", file)
    save_file({name: array for name, array in load_file(file).items() if not name.startswith("aggregation.")}, file)
    assert run("wider", initial=str(file), held_out=0.999) == (rows, [(["node0", "node1"], False)])

    output = command("model", "predict", "best", tmp_path / "node0.csv", "--study", "same", "--out", tmp_path / "p.csv")
    assert sum(map(int, re.findall(r"of (\d+) rows with", output))) == node.lineage("same")[-1].answer.samples

    shutil.rmtree(cluster["node1"].config.state / "trainer" / "trained-samples")
    assert run("lost", initial="study:same") == (rows, [(["node1"], True)])
