"""Loading node.toml: an error is one line with the file, the key and the allowed values."""

import hashlib
from pathlib import Path

import pytest

from appliance.common.errors import ConfigurationError, OperatorError
from appliance.config.config import Config, load
from appliance.protocol.settings import Data, StudiesSettings
from tests.unit.config.config_helpers import MINIMAL_CONFIG


def _load(folder: Path, content: str) -> Config:
    file = folder / "node.toml"
    file.write_text(content)
    return load(file)


def _load_error(folder: Path, content: str) -> str:
    """Return the error for an invalid configuration, without the leading file name."""
    with pytest.raises(ConfigurationError) as raised:
        _load(folder, content)
    file, _, problem = str(raised.value).partition(": ")
    assert file == str(folder / "node.toml")
    assert "\n" not in problem
    return problem


def test_load_parses_config_and_resolves_relative_paths(tmp_path: Path) -> None:
    extra = """
[data.digits]
[data."mnist.2"]
source = "mnist"
path = "mnist"
[studies]
accept = "all"
code = "tasks"
first = "study.toml"
"""
    config = _load(tmp_path, 'state = "s"\n' + MINIMAL_CONFIG + extra)
    assert config.identity.ca == tmp_path / "ca.pem"
    assert config.state == tmp_path / "s"
    assert config.data == {"digits": Data(), "mnist.2": Data("mnist", tmp_path / "mnist")}
    assert config.studies == StudiesSettings("all", tmp_path / "tasks", tmp_path / "study.toml")
    assert config.me.host == "10.0.0.2"
    assert config.peers == ("node0", "node2")
    assert config.max_message_bytes == 64 * 2**20


def test_load_rejects_missing_unreadable_or_non_utf8_file(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"none.toml: .*No such file .*--config"):
        load(tmp_path / "none.toml")
    with pytest.raises(OperatorError, match="can't be read"):
        load(tmp_path)
    (tmp_path / "latin").write_bytes(b'node = "n\xe9"')
    with pytest.raises(OperatorError, match="is not UTF-8 text"):
        load(tmp_path / "latin")


@pytest.mark.parametrize(
    ("addition", "problem"),
    [
        ("[consensus]\nperiod = 5\n", "consensus.period: unknown key; did you mean period_s?"),
        ("[operator]\nxyz = 2\n", "operator.xyz: unknown key; allowed keys: port, metrics"),
        ("[trainr]\n", "trainr: unknown key; did you mean trainer?"),
        ("[consensus]\nperiod_s = '9'\n", "consensus.period_s: must be a number, but is a quoted string"),
        ("[consensus]\nperiod_s = nan\n", "consensus.period_s: must be a number > 0.0"),
        ("[consensus]\nperiod_s = 1e10\n", "consensus.period_s: must be a number <= 1000000000.0"),
        ("[trainer]\nthreads = 1.5\n", "trainer.threads: must be an integer, but is a number"),
        ("[trainer]\nworkers = -1\n", "trainer.workers: must be an integer >= 0"),
        ("[trainer]\nthreads = 0\n", "trainer.threads: must be an integer >= 1"),
        ('[trainer]\nhours = "22:00-06:00"\n', "trainer.hours: must be a list, but is a quoted string"),
        ("[trainer]\nhours = [22]\n", "trainer.hours[0]: must be a quoted string, but is an integer"),
        ("[trainer]\ncheckpoint_s = -1.0\n", "trainer.checkpoint_s: must be a number >= 0.0"),
        ("[trainer]\ndevice = 'gpu'\n", 'trainer.device: must be one of "auto", "cpu", "cuda"'),
        ("[operator]\nmetrics = ':9'\n", 'operator.metrics: must be an address and a port, such as "0.0.0.0:9464"'),
        ("[operator]\nport = 70000\n", "operator.port: must be an integer <= 65535"),
        ("[studies]\naccept = 'none'\n", 'studies.accept: must be one of "ask", "public", "all"'),
        ("[studies]\nacept = 'all'\n", "studies.acept: unknown key; did you mean accept?"),
        ("[studies]\ncode = 3\n", "studies.code: must be a path, but is 3"),
        ("[data.a]\nsource = 'xml'\n", 'data.a.source: must be one of "digits", "mnist", "table", "images"'),
        ("[data.a]\nsorce = 'table'\n", "data.a.sorce: unknown key; did you mean source?"),
        ('[data."a.b"]\nsorce = "table"\n', "data.a.b.sorce: unknown key; did you mean source?"),
        ('[data."a.b"]\nsource = "xml"\n', 'data.a.b.source: must be one of "digits", "mnist", "table", "images"'),
        ("[data.a]\nalpha = inf\n", "data.a.alpha: must be a number <= 1000000000.0"),
        ("[data.a]\npath = 3\n", "data.a.path: must be a path, but is 3"),
        ("[data.a]\npath = [3]\n", "data.a.path: must be a path, but is a list"),
        ("[data.A]\n", "data: a name is 1 to 63 lowercase letters, digits, dots, hyphens and underscores"),
        ("[envelopes]\nrsa_bits = 1024\n", "envelopes.rsa_bits: must be one of 2048, 3072, 4096"),
        ("[models]\nkeep = 1\n", "models.keep: must be an integer >= 2"),
        ("[models]\nhourly = -1\n", "models.hourly: must be an integer >= 0"),
        ("[models]\nkept = 9\n", "models.kept: unknown key; did you mean keep?"),
        ("[logging]\nlevel = 'all'\n", 'logging.level: must be one of "debug", "info", "warning", "error"'),
        pytest.param(
            f"[trainer]\nthreads = 0x{'f' * 6000}\n",
            "trainer.threads: must be an integer <= 9223372036854775807",
            id="long-hexadecimal",
        ),
    ],
)
def test_unknown_key_or_invalid_value_is_reported_with_its_path(tmp_path: Path, addition: str, problem: str) -> None:
    assert _load_error(tmp_path, MINIMAL_CONFIG + addition) == problem


def test_deeply_nested_table_is_rejected(tmp_path: Path) -> None:
    """Recent patch releases of tomllib reject such a long key themselves."""
    assert _load_error(tmp_path, MINIMAL_CONFIG + f"[data.a]\npath{'.a' * 2_000} = 3\n") in {
        "data.a.path: must be a path, but is a table",
        "is not valid TOML: arrays or tables are nested too deeply",
    }


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        pytest.param("[" * 5000 + "]" * 5000, "arrays or tables are nested too deeply", id="lists"),
        pytest.param("[" * 5000, "arrays or tables are nested too deeply", id="lists-without-end"),
        pytest.param("{a = " * 5000 + "1" + "}" * 5000, "arrays or tables are nested too deeply", id="tables"),
        pytest.param("9" * 5000, "a number has too many digits", id="digits"),
    ],
)
def test_input_beyond_toml_parser_limits_gives_one_line_error(tmp_path: Path, value: str, problem: str) -> None:
    assert _load_error(tmp_path, f"seed = {value}\n{MINIMAL_CONFIG}") == f"is not valid TOML: {problem}"


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('node = "node1"\n', "", "node: is missing"),
        ('name = "c"\n', "", "cluster.name: is missing"),
        ('ca = "ca.pem"\n', "", "identity.ca: is missing"),
        ('host = "10.0.0.3"', "", "cluster.members.node2.host: is missing"),
        ('host = "10.0.0.3"', 'hots = "10.0.0.3"', "cluster.members.node2.hots: unknown key; did you mean host?"),
        (
            'host = "10.0.0.3"',
            "host = 3",
            "cluster.members.node2.host: must be a quoted string, but is an integer",
        ),
        (
            'host = "10.0.0.3"',
            'host = "two words"',
            "cluster.members.node2.host: must be an IP address or a host name",
        ),
        ('name = "c"', 'name = "c"\njoin = 1', "cluster.join: must be true or false, but is an integer"),
        (
            "node2 = {",
            "Node_2 = {",
            "cluster.members: a node name is 1 to 63 ",
        ),
        ('node = "node1"', 'node = "Node 1"', "node: a node name is 1 to 63 "),
        ('node = "node1"', "node = 1", "node: must be a quoted string, but is an integer"),
        ('node = "node1"', 'node = "node7"', "node: node7 is not in cluster.members (node0, node1, node2)"),
        ('node = "node1"', 'node = "node1', "is not valid TOML: "),
        ('name = "c"', 'name = "two words"', "cluster.name: a name is 1 to 64 letters"),
        (
            'host = "10.0.0.3"',
            'host = "10.0.0.2"',
            "cluster.members.node2.mesh_port: 10.0.0.2:7000 is already used by node1",
        ),
    ],
)
def test_missing_or_invalid_required_key_is_reported(tmp_path: Path, old: str, new: str, problem: str) -> None:
    assert old in MINIMAL_CONFIG
    assert _load_error(tmp_path, MINIMAL_CONFIG.replace(old, new)).startswith(problem)


@pytest.mark.parametrize(
    ("addition", "problem"),
    [
        (
            "[consensus]\nheartbeat_interval_s = 0.2\n",
            "consensus.election_timeout_s: is 0.5 s, but must be at least three heartbeats (0.6 s)",
        ),
        ("[consensus]\nperiod_s = 4\n", "consensus.period_s: must be at least ten election timeouts (5 s)"),
        ("[data.a]\nshard = 5\nshards = 5\n", "data.a.shard: is 5, but must be less than shards (5)"),
        ("[data.a]\nsource = 'mnist'\n", "data.a.path: is missing; source mnist "),
        ("[data.a]\nsource = 'table'\n", "data.a.path: is missing; source table "),
        ("[data.a]\ncolumns = { b = true }\n", "data.a.columns.b: must be the column's name"),
        ("[data.a.values]\nb = 'c'\n", "data.a.values.b: must be a table, but is a quoted string"),
        (
            "[data.a.values.b]\n1 = [2]\n",
            "data.a.values.b.1: must be true or false, or a number, or a quoted string, but is a list",
        ),
        ('[trainer]\nhours = ["22-6"]\n', 'trainer.hours: "22-6" must look like "22:00-06:00" (each day)'),
        ('[trainer]\nhours = ["06:00-06:00"]\n', 'trainer.hours: "06:00-06:00" has the same start and end'),
        ("[operator]\nmetrics = '[::]:70000'\n", "operator.metrics: is [::]:70000, but the port must be 1 to 65535"),
        ("[studies]\nfirst = 'study.toml'\n", 'studies.first: needs studies.accept = "all"; or start it yourself'),
        ("[operator]\nport = 7000\n", "operator.port: is 7000, the same as this node's mesh port"),
    ],
)
def test_inconsistent_settings_are_rejected(tmp_path: Path, addition: str, problem: str) -> None:
    assert _load_error(tmp_path, MINIMAL_CONFIG + addition).startswith(problem)


def test_join_requires_other_members_and_builtin_engine(tmp_path: Path) -> None:
    joins = MINIMAL_CONFIG.replace('name = "c"', 'name = "c"\njoin = true')
    (tmp_path / "node.toml").write_text(joins)
    assert load(tmp_path / "node.toml").cluster.join
    alone = "".join(line + "\n" for line in joins.splitlines() if not line.startswith(("node0 = {", "node2 = {")))
    assert _load_error(tmp_path, alone).startswith("cluster.join: is true, but cluster.members ")
    raftos = joins + '[consensus]\nengine = "raftos"\n'
    assert _load_error(tmp_path, raftos).startswith("cluster.join: is true, but the raftos engine")


def test_member_list_too_large_for_log_entry_is_rejected(tmp_path: Path) -> None:
    def with_members(count: int) -> str:
        names = [f"n{hashlib.sha256(b'%d' % number).hexdigest()[:40]}" for number in range(count)]
        extra = "".join(f'{name} = {{ host = "{name}.example" }}\n' for name in names)
        return MINIMAL_CONFIG.replace('node2 = { host = "10.0.0.3" }\n', extra)

    assert len(_load(tmp_path, with_members(25)).cluster.members) == 27
    problem = _load_error(tmp_path, with_members(4000))
    assert problem.startswith("cluster.members: ")
    assert "4002 members" in problem
    assert "262144" in problem
