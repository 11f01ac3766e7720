"""A configuration that can't be used: the file, the key and what is allowed, in one sentence."""

import hashlib
from pathlib import Path

import pytest

from appliance.common.errors import ConfigurationError, OperatorError
from appliance.common.settings import Data, StudiesSettings
from appliance.config.config import Config, load

WHOLE = """\
node = "node1"

[cluster]
name = "c"

[cluster.members]
node0 = { host = "10.0.0.1" }
node1 = { host = "10.0.0.2" }
node2 = { host = "10.0.0.3" }

[identity]
ca = "ca.pem"
certificate = "node.pem"
private_key = "node.key"
"""


def _load(folder: Path, content: str) -> Config:
    file = folder / "node.toml"
    file.write_text(content)
    return load(file)


def _refused(folder: Path, content: str) -> str:
    """Return what is said of a refused file, without the file's name in front."""
    with pytest.raises(ConfigurationError) as refusal:
        _load(folder, content)
    file, _, problem = str(refusal.value).partition(": ")
    assert file == str(folder / "node.toml")
    assert "\n" not in problem
    return problem


def test_a_whole_file_is_read_and_its_paths_resolved(tmp_path: Path) -> None:
    more = """
[data.digits]
[data."mnist.2"]
source = "mnist"
path = "mnist"
[studies]
accept = "all"
code = "tasks"
first = "study.toml"
"""
    config = _load(tmp_path, 'state = "s"\n' + WHOLE + more)
    assert config.identity.ca == tmp_path / "ca.pem"
    assert config.state == tmp_path / "s"
    assert config.data == {"digits": Data(), "mnist.2": Data("mnist", tmp_path / "mnist")}
    assert config.studies == StudiesSettings("all", tmp_path / "tasks", tmp_path / "study.toml")
    assert config.me.host == "10.0.0.2"
    assert config.peers == ("node0", "node2")
    assert config.max_message_bytes == 64 * 2**20


def test_no_file_and_no_text(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"none.toml: can't be read \(No such file .*\); name the file with --conf"):
        load(tmp_path / "none.toml")
    with pytest.raises(OperatorError, match="can't be read"):
        load(tmp_path)
    (tmp_path / "latin").write_bytes(b'node = "n\xe9"')
    with pytest.raises(OperatorError, match="is not UTF-8 text"):
        load(tmp_path / "latin")


@pytest.mark.parametrize(
    ("addition", "problem"),
    [
        ("[consensus]\nperiod = 5\n", "consensus.period: not a known key; did you mean period_s?"),
        ("[operator]\nxyz = 2\n", "operator.xyz: not a known key; allowed are port, metrics"),
        ("[trainr]\n", "trainr: not a known key; did you mean trainer?"),
        ("[consensus]\nperiod_s = '9'\n", "consensus.period_s: must be a number, and is a text in quotes"),
        ("[consensus]\nperiod_s = nan\n", "consensus.period_s: must be a number > 0.0"),
        ("[consensus]\nperiod_s = 1e10\n", "consensus.period_s: must be a number <= 1000000000.0"),
        ("[trainer]\nthreads = 1.5\n", "trainer.threads: must be a whole number, and is a number"),
        ("[trainer]\nthreads = 0\n", "trainer.threads: must be a whole number >= 1"),
        ('[trainer]\nhours = "22:00-06:00"\n', "trainer.hours: must be a list, and is a text in quotes"),
        ("[trainer]\nhours = [22]\n", "trainer.hours[0]: must be a text in quotes, and is a whole number"),
        ("[trainer]\ncheckpoint_s = -1.0\n", "trainer.checkpoint_s: must be a number >= 0.0"),
        ("[trainer]\ndevice = 'gpu'\n", 'trainer.device: must be one of "auto", "cpu", "cuda"'),
        ("[operator]\nmetrics = ':9'\n", 'operator.metrics: must be an address and a port, such as "0.0.0.0:9464"'),
        ("[operator]\nport = 70000\n", "operator.port: must be a whole number <= 65535"),
        ("[studies]\naccept = 'none'\n", 'studies.accept: must be one of "ask", "all"'),
        ("[studies]\nacept = 'all'\n", "studies.acept: not a known key; did you mean accept?"),
        ("[studies]\ncode = 3\n", "studies.code: must be a path, and is 3"),
        ("[data.a]\nsource = 'xml'\n", 'data.a.source: must be one of "digits", "mnist", "table"'),
        ("[data.a]\nsorce = 'table'\n", "data.a.sorce: not a known key; did you mean source?"),
        ('[data."a.b"]\nsorce = "table"\n', "data.a.b.sorce: not a known key; did you mean source?"),
        ('[data."a.b"]\nsource = "xml"\n', 'data.a.b.source: must be one of "digits", "mnist", "table"'),
        ("[data.a]\nalpha = inf\n", "data.a.alpha: must be a number <= 1000000000.0"),
        ("[data.a]\npath = 3\n", "data.a.path: must be a path, and is 3"),
        ("[data.a]\npath = [3]\n", "data.a.path: must be a path, and is a list"),
        ("[data.A]\n", "data: a name is 1 to 63 small letters, digits, dots, hyphens and underlines"),
        ("[envelopes]\nrsa_bits = 1024\n", "envelopes.rsa_bits: must be one of 2048, 3072, 4096"),
        ("[models]\nkeep = 1\n", "models.keep: must be a whole number >= 2"),
        ("[models]\nhourly = -1\n", "models.hourly: must be a whole number >= 0"),
        ("[models]\nkept = 9\n", "models.kept: not a known key; did you mean keep?"),
        ("[logging]\nlevel = 'all'\n", 'logging.level: must be one of "debug", "info", "warning", "error"'),
        pytest.param(
            f"[trainer]\nthreads = 0x{'f' * 6000}\n",
            "trainer.threads: must be a whole number <= 9223372036854775807",
            id="long-hexadecimal",
        ),
    ],
)
def test_a_key_that_is_wrong_by_itself(tmp_path: Path, addition: str, problem: str) -> None:
    assert _refused(tmp_path, WHOLE + addition) == problem


def test_a_very_deep_table(tmp_path: Path) -> None:
    """The tomllib of recent patch releases refuses so long a key itself."""
    assert _refused(tmp_path, WHOLE + f"[data.a]\npath{'.a' * 2_000} = 3\n") in {
        "data.a.path: must be a path, and is a table",
        "is not valid TOML: hundreds of lists or tables in one another",
    }


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        pytest.param("[" * 5000 + "]" * 5000, "hundreds of lists or tables in one another", id="lists"),
        pytest.param("[" * 5000, "hundreds of lists or tables in one another", id="lists-without-end"),
        pytest.param("{a = " * 5000 + "1" + "}" * 5000, "hundreds of lists or tables in one another", id="tables"),
        pytest.param("9" * 5000, "a number of thousands of digits", id="digits"),
    ],
)
def test_what_the_parser_of_toml_cannot_bear_is_one_sentence_too(tmp_path: Path, value: str, problem: str) -> None:
    assert _refused(tmp_path, f"seed = {value}\n{WHOLE}") == f"is not valid TOML: {problem}"


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('node = "node1"\n', "", "node: is missing"),
        ('name = "c"\n', "", "cluster.name: is missing"),
        ('ca = "ca.pem"\n', "", "identity.ca: is missing"),
        ('host = "10.0.0.3"', "", "cluster.members.node2.host: is missing"),
        ('host = "10.0.0.3"', 'hots = "10.0.0.3"', "cluster.members.node2.hots: not a known key; did you mean host?"),
        (
            'host = "10.0.0.3"',
            "host = 3",
            "cluster.members.node2.host: must be a text in quotes, and is a whole number",
        ),
        (
            'host = "10.0.0.3"',
            'host = "two words"',
            "cluster.members.node2.host: must be an IP address or a host's name",
        ),
        ('name = "c"', 'name = "c"\njoin = 1', "cluster.join: must be true or false, and is a whole number"),
        (
            "node2 = {",
            "Node_2 = {",
            "cluster.members: a node's name is 1 to 63 small letters, digits, dots and hyphens",
        ),
        ('node = "node1"', 'node = "Node 1"', "node: a node's name is 1 to 63 small letters, digits, dots and hyphens"),
        ('node = "node1"', "node = 1", "node: must be a text in quotes, and is a whole number"),
        ('node = "node1"', 'node = "node7"', "node: node7 is not among cluster.members (node0, node1, node2)"),
        ('node = "node1"', 'node = "node1', "is not valid TOML: "),
        ('name = "c"', 'name = "two words"', "cluster.name: a name is 1 to 64 letters"),
        ('host = "10.0.0.3"', 'host = "10.0.0.2"', "cluster.members.node2.mesh_port: 10.0.0.2:7000 is node1's already"),
    ],
)
def test_a_part_that_is_missing_or_another(tmp_path: Path, old: str, new: str, problem: str) -> None:
    assert old in WHOLE
    assert _refused(tmp_path, WHOLE.replace(old, new)).startswith(problem)


@pytest.mark.parametrize(
    ("addition", "problem"),
    [
        (
            "[consensus]\nheartbeat_interval_s = 0.2\n",
            "consensus.election_timeout_s: is 0.5 s, and must be at least three heartbeats (0.6 s)",
        ),
        ("[consensus]\nperiod_s = 4\n", "consensus.period_s: must be at least ten election timeouts (5 s)"),
        ("[data.a]\nshard = 5\nshards = 5\n", "data.a.shard: is 5, and must be below shards (5)"),
        ("[data.a]\nsource = 'mnist'\n", "data.a.path: is missing; source mnist needs the folder that holds MNIST/raw"),
        ("[data.a]\nsource = 'table'\n", "data.a.path: is missing; source table needs the file"),
        (
            "[data.a]\ncolumns = { b = true }\n",
            "data.a.columns.b: must be what this site calls it, or false: it has none",
        ),
        ("[data.a.values]\nb = 'c'\n", "data.a.values.b: must be a table, and is a text in quotes"),
        (
            "[data.a.values.b]\n1 = [2]\n",
            "data.a.values.b.1: must be a whole number or a text in quotes, and is a list",
        ),
        ('[trainer]\nhours = ["22-6"]\n', 'trainer.hours: "22-6" must look like "22:00-06:00" (each day)'),
        ('[trainer]\nhours = ["06:00-06:00"]\n', 'trainer.hours: "06:00-06:00" begins when it ends'),
        ("[operator]\nmetrics = '[::]:70000'\n", "operator.metrics: is [::]:70000, and a port is 1 to 65535"),
        ("[studies]\nfirst = 'study.toml'\n", 'studies.first: needs studies.accept = "all"; or start it yourself'),
        ("[operator]\nport = 7000\n", "operator.port: is 7000, the same as this node's mesh port"),
    ],
)
def test_keys_that_do_not_fit_together(tmp_path: Path, addition: str, problem: str) -> None:
    assert _refused(tmp_path, WHOLE + addition).startswith(problem)


def test_who_joins_knows_others_that_it_can_join(tmp_path: Path) -> None:
    joins = WHOLE.replace('name = "c"', 'name = "c"\njoin = true')
    (tmp_path / "node.toml").write_text(joins)
    assert load(tmp_path / "node.toml").cluster.join
    alone = "".join(line + "\n" for line in joins.splitlines() if not line.startswith(("node0 = {", "node2 = {")))
    assert _refused(tmp_path, alone).startswith("cluster.join: is true, and cluster.members names no other node")
    raftos = joins + '[consensus]\nengine = "raftos"\n'
    assert _refused(tmp_path, raftos) == "cluster.join: is true, and the engine raftos knows no nodes that join"


def test_a_cluster_that_consensus_can_not_write_down_is_refused(tmp_path: Path) -> None:
    def with_members(count: int) -> str:
        names = [f"n{hashlib.sha256(b'%d' % number).hexdigest()[:40]}" for number in range(count)]
        more = "".join(f'{name} = {{ host = "{name}.example" }}\n' for name in names)
        return WHOLE.replace('node2 = { host = "10.0.0.3" }\n', more)

    assert len(_load(tmp_path, with_members(25)).cluster.members) == 27
    problem = _refused(tmp_path, with_members(4000))
    assert problem.startswith("cluster.members: the names and addresses of 4002 members would take ")
    assert problem.endswith(" bytes, and 262144 are allowed: the cluster is full")
