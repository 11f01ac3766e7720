"""What ``test_command.py`` shares with other tests."""

import asyncio
from pathlib import Path

from click.testing import CliRunner, Result

from appliance.cli.main import main
from tests.unit.node.api.fake import FakeNode, served


async def _invoke(folder: Path, fake: FakeNode, *arguments: object) -> Result:
    async with served(fake, folder / "state"):
        args = ["model", *map(str, arguments), "--config", str(folder / "node.toml")]
        return await asyncio.to_thread(CliRunner().invoke, main, args)


def _error_message(result: Result) -> str:
    assert result.exit_code == 1, result.output
    assert result.stderr.startswith("Error: ")
    assert result.stderr.count("\n") == 1
    return result.stderr.removeprefix("Error: ").rstrip()
