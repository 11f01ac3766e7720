"""The command line: an operator error is one line on stderr with exit code 1; a usage error exits with 2."""

import asyncio
import io
import logging
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec
import pytest
from aiohttp import web
from click.testing import CliRunner, Result
from rich.console import Console

from appliance import __version__
from appliance.cli.main import main
from appliance.cli.shared.log_setup import PriorityFormatter
from appliance.cli.status import render
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.status.diagnostics import diagnose
from appliance.node.status.formatting import format_duration
from appliance.protocol.operator_requests import RemoveMember, Request
from appliance.protocol.settings import Member
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.status import Status, WaitingView
from appliance.system.http_server import serve_routes, unix_listener
from tests.end_to_end.browser.scenes import SCENES, error_fault
from tests.ports import free_ports
from tests.unit.node.api.fake import NO_LEADER, STATUS, FakeNode, served

COMMANDS_WITH_CONFIG = ("run", "status", "check", "resign")


def _call(*arguments: object) -> Result:
    return CliRunner().invoke(main, [str(argument) for argument in arguments])


def _error_message(result: Result) -> str:
    """Return the one-line error of a failed command, and assert that it printed nothing else."""
    assert result.exit_code == 1, result.output
    assert result.stdout == ""
    assert result.stderr.startswith("Error: ")
    assert result.stderr.count("\n") == 1, result.stderr
    assert isinstance(result.exception, SystemExit)
    return result.stderr.removeprefix("Error: ").rstrip("\n")


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """The directory of node0 in a two-node cluster, with a free operator port."""
    return create_cluster(tmp_path / "c", ClusterPlan(nodes=2, base_port=free_ports(20)))[0].parent


# --- help and usage ---------------------------------------------------------------------------------------------------


def _commands(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    yield path
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from _commands(command, (*path, name))
        else:
            yield (*path, name)


def _command(path: tuple[str, ...]) -> click.Command:
    command: click.Command = main
    for name in path:
        assert isinstance(command, click.Group)
        subcommand = command.get_command(click.Context(command), name)
        assert subcommand is not None
        command = subcommand
    return command


@pytest.mark.parametrize("path", list(_commands(main)), ids=" ".join)
def test_every_command_and_option_has_help(path: tuple[str, ...]) -> None:
    result = _call(*path, "--help")
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.startswith("Usage: ")
    command = _command(path)
    assert command.help
    for parameter in command.params:
        assert not isinstance(parameter, click.Option) or parameter.help, f"{path}: {parameter.name} has no help"


def test_help_imports_no_command():
    command = [sys.executable, "-X", "importtime", "-m", "p2pfl_node", "--help"]
    process = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "simulate" in process.stdout
    assert not re.search(r"\| +(numpy|rich|aiohttp)$", process.stderr, re.MULTILINE)


def test_documented_commands_exist() -> None:
    documented = {"init", "run", "status", "check", "resign", "study", "member", "model", "demo", "experiment", "pki"}
    assert documented <= {path[0] for path in _commands(main) if path}


def test_experiment_group_has_all_experiments_of_paper() -> None:
    group = _command(("experiment",))
    assert isinstance(group, click.Group)
    assert set(group.commands) == {"table1", "learning-rate", "table2", "failover", "rotation"}


def test_version_flag_prints_version() -> None:
    result = _call("--version")
    assert (result.exit_code, result.stdout) == (0, f"p2pfl-node, version {__version__}\n")


@pytest.mark.parametrize(
    "arguments",
    [["dance"], ["status", "--colour"], ["check", "study.toml", "extra"], ["run", "--config"], ["init"], ["pki", "x"]],
)
def test_usage_error_exits_with_2(arguments: list[str]) -> None:
    result = _call(*arguments)
    assert result.exit_code == 2
    assert "Error: " in result.stderr
    assert "Traceback" not in result.output


# --- configuration ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", COMMANDS_WITH_CONFIG)
def test_missing_config_file_is_reported(command: str, tmp_path: Path) -> None:
    message = _error_message(_call(command, "--config", tmp_path / "none.toml"))
    assert message.startswith(f"{tmp_path}/none.toml: can't be read (No such file or directory)")
    assert "--config or P2PFL_CONFIG" in message


def test_every_command_reads_config_path_from_environment(tmp_path: Path) -> None:
    result = CliRunner().invoke(main, ["status"], env={"P2PFL_CONFIG": str(tmp_path / "mine.toml")})
    assert _error_message(result).startswith(f"{tmp_path}/mine.toml: can't be read")
    config_options = {
        path: option for path in _commands(main) for option in _command(path).params if option.opts == ["--config"]
    }
    assert len(config_options) > 10
    assert {option.envvar for option in config_options.values()} == {"P2PFL_CONFIG"}
    assert all("P2PFL_CONFIG" in _call(*path, "--help").stdout for path in config_options)


@pytest.mark.parametrize("command", COMMANDS_WITH_CONFIG)
def test_invalid_toml_in_config_is_reported(command: str, tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text("node = node0\n")
    assert "node.toml: is not valid TOML: " in _error_message(_call(command, "--config", tmp_path / "node.toml"))


@pytest.mark.parametrize("command", COMMANDS_WITH_CONFIG)
def test_misspelled_config_key_gets_suggestion(command: str, node: Path) -> None:
    file = node / "node.toml"
    file.write_text(file.read_text().replace("period_s", "peroid_s"))
    message = _error_message(_call(command, "--config", file))
    assert message == f"{file}: consensus.peroid_s: unknown key; did you mean period_s?"


# --- check ------------------------------------------------------------------------------------------------------------


def _check(node: Path) -> Result:
    return _call("check", "--config", node / "node.toml")


def test_check_accepts_new_cluster(node: Path) -> None:
    result = _check(node)
    assert (result.exit_code, result.stderr) == (0, "")
    assert "node0 of p2pfl can start; 2 members, certificate valid until 20" in result.stdout
    assert f"{node / 'study.toml'}: this site can run the study ann" in result.stdout
    assert "consensus_port" not in result.stdout


def test_check_warns_about_unused_consensus_port(node: Path) -> None:
    file = node / "node.toml"
    file.write_text(re.sub(r"(mesh_port = \d+)", r"\1\nconsensus_port = 7001", file.read_text()))
    result = _check(node)
    assert (result.exit_code, result.stderr) == (0, "")
    assert 'consensus_port has no effect: only engine = "raftos" uses it' in result.stdout


@pytest.mark.parametrize("name", ["tls/node.key"])
def test_check_rejects_world_readable_private_key(node: Path, name: str) -> None:
    (node / name).chmod(0o644)
    message = _error_message(_check(node))
    assert message.startswith(f"{node / name}: ")
    assert message.endswith(f"chmod 600 {node / name}")


@pytest.mark.parametrize("name", ["tls/ca.pem", "tls/node.pem", "tls/node.key"])
def test_check_names_missing_tls_file(node: Path, name: str) -> None:
    (node / name).unlink()
    assert str(node / name) in _error_message(_check(node))


@pytest.mark.parametrize("name", ["tls/ca.pem", "tls/node.pem", "tls/node.key"])
def test_check_names_corrupt_tls_file(node: Path, name: str) -> None:
    (node / name).write_bytes(b"-----BEGIN RUBBISH-----\n\xff\n")
    assert str(node / name) in _error_message(_check(node))


def test_check_names_missing_initial_model(node: Path) -> None:
    file = node / "study.toml"
    file.write_text('initial = "start.safetensors"\n' + file.read_text())
    result = _check(node)
    assert result.exit_code == 1
    assert f"Error: initial: {node / 'start.safetensors'} can't be read" in result.stderr


def test_check_rejects_certificate_from_another_ca(node: Path, tmp_path: Path) -> None:
    foreign = create_cluster(tmp_path / "other", ClusterPlan(nodes=1))[0].parent
    for name in ("node.pem", "node.key"):
        (node / "tls" / name).write_bytes((foreign / "tls" / name).read_bytes())
    assert "not signed by the CA" in _error_message(_check(node))


def test_check_rejects_certificate_of_another_node(node: Path) -> None:
    for name in ("node.pem", "node.key"):
        (node / "tls" / name).write_bytes((node.parent / "node1" / "tls" / name).read_bytes())
    message = _error_message(_check(node))
    assert re.search("certificate of node1.* is node0", message)


def test_check_rejects_key_that_does_not_match_certificate(node: Path) -> None:
    (node / "tls" / "node.key").write_bytes((node.parent / "node1" / "tls" / "node.key").read_bytes())
    assert "does not match the certificate" in _error_message(_check(node))


def test_check_rejects_state_path_that_is_a_file(node: Path) -> None:
    (node / "state").rmdir()
    (node / "state").touch()
    assert f"{node / 'state'}" in _error_message(_check(node))


def test_check_accepts_missing_state_directory_without_creating_it(node: Path) -> None:
    (node / "state").rmdir()
    assert _check(node).exit_code == 0
    assert not (node / "state").exists(), "check changes nothing"


def test_check_names_missing_dataset_path(node: Path) -> None:
    file = node / "node.toml"
    file.write_text(file.read_text().replace('source = "digits"', 'source = "mnist"\npath = "none"'))
    result = _check(node)
    assert result.exit_code == 1
    assert f"Error: data.path: {node / 'none'}/MNIST/raw/" in result.stderr


# --- status and resign ------------------------------------------------------------------------------------------------


async def _call_async(node: Path, *arguments: str) -> Result:
    """Run a command in a thread while the event loop serves the node's API."""
    return await asyncio.to_thread(_call, *arguments, "--config", node / "node.toml")


@pytest.mark.parametrize("command", ["status", "resign"])
def test_command_fails_when_node_is_not_running(command: str, node: Path) -> None:
    message = _error_message(_call(command, "--config", node / "node.toml"))
    assert f"{node / 'state'} does not respond (No such file or directory)" in message


async def test_status_of_leader_prints_text_or_json(node: Path) -> None:
    async with served(FakeNode(), node / "state"):
        result = await _call_async(node, "status")
        assert result.exit_code == 0
        assert "node0 is the leader. node2 is missing." in result.stdout
        as_json = await _call_async(node, "status", "--json")
    assert as_json.exit_code == 0
    assert msgspec.json.decode(as_json.stdout, type=type(STATUS)) == STATUS


async def test_status_without_leader_exits_with_3(node: Path) -> None:
    fake = FakeNode()
    fake.state = NO_LEADER
    async with served(fake, node / "state"):
        result = await _call_async(node, "status")
    assert result.exit_code == 3
    assert "No leader. Election in progress." in result.stdout
    assert "none committed yet" in result.stdout


async def test_resign_waits_for_the_next_leader(node: Path) -> None:
    fake = FakeNode()
    async with served(fake, node / "state"):
        result = await _call_async(node, "resign")
        assert (result.exit_code, result.stdout) == (0, "leadership transferred from node0 to node1 (term 4)\n")
        fake.resign_problem = "there is no leader"
        assert _error_message(await _call_async(node, "resign")) == fake.resign_problem


async def test_members_are_listed_added_and_removed(node: Path) -> None:
    fake = FakeNode()
    async with served(fake, node / "state"):
        assert (await _call_async(node, "member", "list")).stdout.splitlines() == [
            "node0           10.0.0.1  port 7000  votes",
            "node1           10.0.0.2  port 7010  is catching up",
        ]
        added = await _call_async(node, "member", "add", "node7", "--host", "10.0.0.7", "--mesh-port", "8000")
        assert (added.exit_code, added.stdout.splitlines()[-1]) == (0, "node7 is now a voter")
        assert fake.membership.voters["node7"] == Member("10.0.0.7", 8000, 7001)
        withdrawn = await _call_async(node, "member", "remove", "node7", "--take-back")
        assert (withdrawn.exit_code, withdrawn.stdout) == (0, "withdrew this site's request to remove node7\n")
        assert fake.requests[-1] == RemoveMember("node7", wanted=False)
        removed = await _call_async(node, "member", "remove", "node7")
        assert (removed.exit_code, removed.stdout) == (0, "node7 is not a member any more; stop it\n")
        fake.refusal = "there is no leader"
        assert _error_message(await _call_async(node, "member", "remove", "node0")) == fake.refusal
        wrong = await _call_async(node, "member", "add", "node8", "--host", "a b")
        assert wrong.exit_code == 2
        assert "must be an address or hostname" in wrong.stderr


async def _accept_without_commit(_: Request) -> None:
    """Accept the request, but commit nothing."""


async def test_member_add_explains_why_learner_has_not_caught_up(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("appliance.cli.member.changes.CATCH_UP_TIMEOUT_S", 0.3)
    fake = FakeNode()
    monkeypatch.setattr(fake, "submit_request", _accept_without_commit)
    async with served(fake, node / "state"):
        result = await _call_async(node, "member", "add", "node7", "--host", "10.0.0.7")
        assert result.exit_code == 1
        assert "node7 is not a voter after 0 s: it does not respond;" in result.stderr
        assert "p2pfl-node member remove node7" in result.stderr
        network = msgspec.structs.replace(fake.state.network, unreachable={"node7": "Connection refused"})
        fake.state = msgspec.structs.replace(fake.state, network=network)
        result = await _call_async(node, "member", "add", "node7", "--host", "10.0.0.7")
        assert "does not respond (mesh: Connection refused)" in result.stderr
        fake.state = msgspec.structs.replace(fake.state, peers={"node7": "up"})
        result = await _call_async(node, "member", "add", "node7", "--host", "10.0.0.7")
        assert "is reachable" in result.stderr
        assert "cluster.members" in result.stderr


async def test_member_remove_fails_when_removal_is_not_committed(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("appliance.cli.member.changes.COMMIT_TIMEOUT_S", 0.3)
    fake = FakeNode()
    monkeypatch.setattr(fake, "submit_request", _accept_without_commit)
    async with served(fake, node / "state"):
        result = await _call_async(node, "member", "remove", "node1")
    assert _error_message(result).startswith("node1 was not removed within 0 s: too few members")


def _one_request_short(monkeypatch: pytest.MonkeyPatch) -> FakeNode:
    """Return a node of a four-node cluster in which only node0 has requested the removal of node3."""
    fake = FakeNode()
    voters = {f"node{number}": Member(f"10.0.0.{number + 1}", 7000, 7001) for number in range(4)}
    fake.membership = MembersView(voters, {}, {"node3": ["node0"]}, askers_needed=2)
    monkeypatch.setattr(fake, "submit_request", _accept_without_commit)
    return fake


async def test_remove_with_wait_fails_while_a_request_is_missing(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with served(_one_request_short(monkeypatch), node / "state"):
        plain = await _call_async(node, "member", "remove", "node3")
        waited = await _call_async(node, "member", "remove", "node3", "--wait", "--timeout", "0.3")
    assert (plain.exit_code, waited.exit_code) == (0, 1)
    assert plain.stdout == waited.stdout
    assert "node0 requested the removal of node3; 1 more" in plain.stdout
    assert "1 more of node1 and node2 must request the removal, or node3 itself" in waited.stderr


async def test_remove_with_wait_succeeds_once_the_node_is_gone(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = _one_request_short(monkeypatch)
    before = fake.membership
    after = MembersView({name: member for name, member in before.voters.items() if name != "node3"}, {})
    views = [before, before, after]
    monkeypatch.setattr(fake, "members", lambda: views.pop(0))
    async with served(fake, node / "state"):
        result = await _call_async(node, "member", "remove", "node3", "--wait")
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (0, "node3 is not a member any more; stop it")
    assert not views


@pytest.mark.parametrize("options", [["--wait", "--take-back"], ["--timeout", "5"]])
def test_remove_refuses_options_that_would_have_no_effect(node: Path, options: list[str]) -> None:
    assert _call("member", "remove", "node1", *options, "--config", node / "node.toml").exit_code == 2


@pytest.mark.parametrize("body", ["<html>", "{}", '{"node": "node0"}', "\xff"])
async def test_status_reports_version_mismatch_on_undecodable_response(node: Path, body: str) -> None:
    async def handler(_: web.Request) -> web.Response:
        return web.Response(body=body.encode("latin-1"))

    state = node / "state"
    state.mkdir(exist_ok=True)
    with unix_listener(state / "operator.sock") as listener:
        async with serve_routes(listener, [web.get("/v1/status", handler)]):
            message = _error_message(await _call_async(node, "status"))
    assert f"{state} runs a different version" in message


# --- status rendering -------------------------------------------------------------------------------------------------


def _render_lines(state: Status, columns: int = 80) -> list[str]:
    out = io.StringIO()
    Console(file=out, width=columns, highlight=False).print(render(state))
    return out.getvalue().splitlines()


def _render_crowded_status() -> list[str]:
    reason = "waiting for updates of round 7: 2 of 9 (quorum 5); node3 and node4 down for 40 s " * 2
    waiting = [
        WaitingView("aggregator", reason, 4.0, 5e4),
        WaitingView("participant", "update refused ([/red] is no [bold]markup[/x]), waiting", 1e6, None),
    ]
    many = {f"node{number}": "up" if number % 2 else "down" for number in range(30)}
    faults = [error_fault("state", "/var/lib/p2pfl-node/models: No space left on device [28]")]
    return _render_lines(diagnose(msgspec.structs.replace(STATUS, waiting=waiting, peers=many), faults))


def test_status_fits_80_columns() -> None:
    lines = _render_crowded_status()
    assert max(len(line.rstrip()) for line in lines) <= 80
    assert STATUS.model is not None
    assert any(STATUS.model.digest.removeprefix("sha256:") in line for line in lines), "the digest is not wrapped"


@pytest.mark.parametrize("scene", SCENES)
def test_status_prints_same_diagnostics_as_console(scene: str) -> None:
    state = SCENES[scene]()
    text = " ".join(" ".join(_render_lines(state)).split())
    expected = [state.verdict, state.trend, state.underway, *state.outlook]
    for problem in state.problems:
        since = "" if problem.since_s is None else " For "
        expected += [problem.what + since, problem.todo, problem.command]
    for name, node in state.nodes.items():
        role = "leader " if name == state.leader else "" if node.text == "is down" else "follower "
        expected.append(f"{name} {role}{node.text}")
    for message in expected:
        assert message in text


def test_status_watch_fits_24_lines_with_five_nodes_and_one_problem() -> None:
    out = io.StringIO()
    state = msgspec.structs.replace(SCENES["disk-full"](), waiting=STATUS.waiting)
    Console(file=out, width=80, highlight=False).print(render(state, brief=True))
    assert out.getvalue().count("\n") < 24


def test_status_does_not_interpret_markup_in_remote_text() -> None:
    text = " ".join(" ".join(_render_crowded_status()).split())
    assert "update refused ([/red] is no [bold]markup[/x]), waiting" in text
    assert "No space left on device [28]" in text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0, "0 s"),
        (40.4, "40 s"),
        (119.0, "119 s"),
        (120.0, "2 min"),
        (7199.0, "119 min"),
        (7200.0, "2 h 0 min"),
        (86_000.0, "23 h 53 min"),
        (200_000.0, "2 days"),
    ],
)
def test_format_duration_chooses_readable_unit(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


# --- the log ----------------------------------------------------------------------------------------------------------


def test_journal_formatter_prefixes_every_line_with_priority() -> None:
    """sd-daemon(3): a line without a priority prefix is logged as informational."""
    formatter = PriorityFormatter("%(message)s")
    lines = {
        logging.CRITICAL: "<2>a\n<2>b",
        logging.ERROR: "<3>a\n<3>b",
        logging.WARNING: "<4>a\n<4>b",
        logging.INFO: "<6>a\n<6>b",
        logging.DEBUG: "<7>a\n<7>b",
    }
    for level, expected in lines.items():
        assert formatter.format(logging.makeLogRecord({"levelno": level, "msg": "a", "exc_text": "b"})) == expected
