"""Printed commands work when they are pasted."""

import click
import pytest
from click.testing import CliRunner

from appliance.cli.shared.options import config_option, with_config

HINT = "p2pfl-node study pause a{0} && p2pfl-node study pause b{0}, or p2pfl-node study approve c"


@click.command()
@config_option
def hint(file):
    click.echo(with_config(HINT.format("")), nl=False)


@pytest.mark.parametrize(
    ("arguments", "option"), [(["--config", "my node.toml"], " --config 'my node.toml'"), ([], "")]
)
def test_commands_for_this_node_repeat_its_config(arguments, option):
    assert CliRunner().invoke(hint, arguments, env={"P2PFL_CONFIG": "other.toml"}).output == HINT.format(option)
