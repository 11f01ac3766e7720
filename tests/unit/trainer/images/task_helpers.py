"""What ``test_task.py`` shares with other tests."""

from pathlib import Path

from click.testing import CliRunner

from appliance.cli.main import main
from appliance.config.config import load
from appliance.protocol.settings import Machine
from appliance.study_setup.study_file import load_study
from appliance.trainer.process.study_session import create_trainer

CONFIG = ("--config", "c/node0/node.toml")
SMALL = ("--architecture", "squeezenet1_1", "--size", 32)


def run(*arguments, status=0):
    result = CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == status, result.output
    return " ".join(result.output.split())


def trainer_of(name, workers=0):
    config = load(Path(CONFIG[1]))
    machine = Machine(workers=workers)
    return create_trainer(load_study(Path(f"{name}.toml")), config.data, machine, Path("state"), config.studies.code)
