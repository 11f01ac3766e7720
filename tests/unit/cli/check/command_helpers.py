"""What ``test_command.py`` shares with other tests."""

import pytest
import safetensors.torch
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.common.ids import compute_digest
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.views.models import EvaluationView
from appliance.study_setup.study_file import render_study
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.task import build_network
from tests.ports import free_ports
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.fake import FakeNode

OPTIONS = {"label": "y", "classes": ["no", "yes"], "numbers": ["a", "b"]}
STUDY = Study(
    "new", task=TaskSettings("tabular", "table", options=OPTIONS), privacy=Privacy("sealed", trusted_sites=True)
)
OLD = replace(STUDY, name="digits")


@pytest.fixture
def config(tmp_path):
    rows = "".join(f"c{row},{row},2,{('no', 'yes')[row % 2]}\n" for row in range(40))
    (tmp_path / "t.csv").write_text(f"id,a,b,y\n{rows}Total,780,80,\n")
    plan = ClusterPlan(nodes=1, base_port=free_ports(3), data=Data("table", tmp_path / "t.csv"))
    return create_cluster(tmp_path / "c", plan)[0]


@pytest.fixture
def fake():
    """A node whose study ``OLD`` has a best model."""
    node, known = FakeNode(), details(OLD)
    content = safetensors.torch.save(dict(build_network(parse_options(OPTIONS)).state_dict()))
    best = node.entries[-1] = replace(node.entries[-1], digest=compute_digest(content))
    node.bytes[best.digest] = content
    node.details = [replace(known, view=replace(known.view, best=EvaluationView(best.version, entry(1, 0.9).metrics)))]
    return node


def invoke(config, *arguments):
    return CliRunner().invoke(main, [*map(str, arguments), "--config", str(config)])


def check(config, study):
    config.with_name("tried.toml").write_text(render_study(study))
    return invoke(config, "check", config.with_name("tried.toml"))
