"""What ``test_new_weights.py`` shares with other tests."""

from pathlib import Path

from click.testing import CliRunner

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster

CONFIG = ("--config", "c/node0/node.toml")


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def run(*arguments, status=0):
    result = CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == status, result.output
    return " ".join(result.output.split())


def new(*options, name="s", status=0):
    return run("study", "new", name, *options, status=status)


def make_cluster(code=None):
    if code is not None:
        code = Path(code).absolute()
        code.mkdir()
    create_cluster(Path("c"), ClusterPlan(nodes=3, code=code))
