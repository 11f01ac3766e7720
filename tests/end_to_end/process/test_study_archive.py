"""Real nodes of a consortium: a site exports, backs up and removes a study that another member has deleted."""

import shutil
import subprocess
import types

import pytest

from appliance.protocol.operator_requests import SetStudyState
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import NodeProcess, cli, plan
from tests.end_to_end.process.waiting import until
from tests.simulated.virtual.consortium import Consortium


def run(node: NodeProcess, *arguments, answer: str = "", status: int = 0) -> str:
    command = cli(*arguments, "--config", node.config_path)
    result = subprocess.run(command, input=answer, capture_output=True, text=True, check=False)
    print(f"{node.name}$", *arguments, f"\n{result.stdout}{result.stderr}")
    assert result.returncode == status
    return result.stdout


def archived(node: NodeProcess) -> list[str]:
    return [each.view.name for each in node.api.studies(archived=True) if each.view.is_archived]


@pytest.mark.release
def test_site_keeps_a_deleted_study_until_its_operator_removes_it(make_cluster: MakeCluster, tmp_path):
    cluster = make_cluster(plan(3))
    configs = {name: node.config for name, node in cluster.nodes.items()}
    (tmp_path / "founders").mkdir()
    (tmp_path / "founders" / "c").symlink_to(cluster.folder)
    Consortium(
        types.SimpleNamespace(folder=tmp_path / "founders", configs=configs, configure=lambda *_, **__: None)
    ).found()
    cluster.start()
    cluster.wait_version(3)
    deleter, keeper, remover = cluster.running
    (details,) = keeper.api.studies()
    name = details.study.name
    deleter.api.submit_request(SetStudyState(name, "pause"))
    until(lambda: keeper.api.study(name).view.state == "paused", "the pause")

    assert "other sites archive" in run(deleter, "study", "delete", name, answer="y\n")
    until(lambda: archived(keeper) == archived(remover) == [name], "the archived study")
    assert name not in run(deleter, "study", "list")
    assert f"deleted by {deleter.name}" in run(keeper, "study", "list")
    run(keeper, "study", "show", name)
    run(keeper, "model", "list", "--study", name)
    run(keeper, "study", "approve", name, status=1)
    run(keeper, "model", "export", "best", "--study", name, "--out", tmp_path / "first")

    run(remover, "study", "delete", name, answer="\n", status=1)
    assert archived(remover) == [name]
    run(remover, "study", "delete", name, "--yes")
    remover.kill()
    cluster.start(remover.name)
    cluster.wait_leader()
    assert not archived(remover)

    run(keeper, "backup", tmp_path / "backup")
    keeper.kill()
    shutil.rmtree(keeper.config.state)
    run(keeper, "restore", tmp_path / "backup")
    cluster.start(keeper.name)
    until(lambda: keeper.api.status().ready and not keeper.api.studies(), "the restored node")
    deleter.api.start_study(details.study, None)
    until(keeper.api.studies, "a study with the same name")
    (key,) = archived(keeper)
    assert key in run(keeper, "study", "list")
    run(keeper, "model", "export", "best", "--study", key, "--out", tmp_path / "second")
    assert (tmp_path / "second").read_bytes() == (tmp_path / "first").read_bytes()
    assert "verified: " in run(keeper, "evidence", key, "--out", tmp_path / "evidence.json")
    run(keeper, "study", "delete", key, "--yes")
    run(keeper, "study", "delete", key, "--yes", status=1)
    assert [each.view.name for each in keeper.api.studies(archived=True)] == [name]
