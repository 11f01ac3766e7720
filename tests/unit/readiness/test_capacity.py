"""``check`` compares a model's size with the size limit, the disk and the deadline."""

import re
import shutil

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.common.routes import Route
from appliance.config.config import load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Aggregation, Delivery, Envelopes, Privacy, Rounds
from appliance.protocol.study import Study
from appliance.readiness.capacity import capacity_warnings, compression_hints
from appliance.sdk.views.status import NetworkView
from appliance.study_setup.study_file import render_study

MODEL_BYTES = 750_000_000
ROUTES = {
    route.text: route
    for route in (Route(kind="direct"), Route(kind="inbound"), Route(kind="relayed", relays=("node1",)))
}
SHORT = Study("s", privacy=Privacy("sum"), rounds=Rounds(last=3))

pytestmark = pytest.mark.slow


def network(mbit, routes=("direct",) * 4):
    by_peer = {f"node{number}": ROUTES[route] for number, route in enumerate(routes, 1)}
    return NetworkView({}, {}, {}, routes=by_peer, bytes_per_s=mbit * 1e6 / 8)


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return a function that creates a node of five, with a disk of the given free space."""

    def create(free_bytes, **plan):
        usage = shutil.disk_usage(tmp_path)._replace(free=int(free_bytes))
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        return create_cluster(tmp_path / "c", ClusterPlan(nodes=5, **plan))[0]

    return create


@pytest.mark.parametrize(
    ("exchange", "mbit", "deadline_s"),
    [("sum", 100, None), ("sum", 10, 2000), ("sum", None, 2000), ("sealed", 100, None), ("sealed", 50, 2000)],
)
def test_deadline_that_is_too_short_gets_a_value(node, exchange, mbit, deadline_s):
    study = Study("s", privacy=Privacy(exchange))
    warnings = list(capacity_warnings(load(node(1e12)), study, MODEL_BYTES, mbit and network(mbit)))
    assert [f"set it to {deadline_s} " in " ".join(each.split()) for each in warnings] == [True] * bool(deadline_s)


def test_disk_must_hold_a_round_and_should_hold_the_retained_models(node):
    config = load(node(8.5 * MODEL_BYTES))
    assert not list(capacity_warnings(config, SHORT, MODEL_BYTES, network(8000)))
    (warning,) = capacity_warnings(config, Study("endless"), MODEL_BYTES, network(8000))
    assert "models.keep" in warning
    with pytest.raises(OperatorError, match=r"needs 7.5 GB, .* has 6.4 GB free"):
        list(capacity_warnings(config, SHORT, 2 * MODEL_BYTES, network(8000)))


@pytest.mark.parametrize(
    ("changes", "peers", "mbit", "exact_bytes", "width"),
    [
        ({}, 4, 100, 0, "int8"),
        ({}, 39, 100, 0, "float16"),
        ({}, 4, 8000, 0, None),
        ({}, 4, 10, 0.9 * MODEL_BYTES, None),
        ({"privacy": Privacy("sealed")}, 4, 100, 0, None),
        ({"delivery": Delivery(compression="float16")}, 4, 100, 0, None),
    ],
)
def test_compression_is_suggested_where_it_pays(node, changes, peers, mbit, exact_bytes, width):
    study, links = Study("s", **{"privacy": Privacy("sum"), **changes}), network(mbit, ("direct",) * peers)
    hints = list(compression_hints(load(node(1e12)), study, MODEL_BYTES, links, exact_bytes))
    assert [re.findall('"(.*?)"', hint)[-1] for hint in hints] == ([width] if width else [])


def test_deadline_of_a_compressed_sum_must_allow_for_a_download_of_the_model(node):
    study = Study("s", privacy=Privacy("sum"), delivery=Delivery(compression="int8"))
    (warning,) = capacity_warnings(load(node(1e12)), study, MODEL_BYTES, network(10))
    assert "set it to 1700 " in " ".join(warning.split())  # twice the sum of 240 s and 600 s


def test_deadline_of_trees_must_allow_for_their_histograms(node):
    config = load(node(1e12))
    study = Study("s", privacy=Privacy("sum"), rounds=Rounds(deadline_s=10.0))
    assert not list(capacity_warnings(config, study, 20_000, network(1)))
    (warning,) = capacity_warnings(config, study, 20_000, network(1), histogram_bytes=4_000_000)
    assert "set it to 110 " in " ".join(warning.split())  # twice 51 s, rounded up


def test_written_size_limit_applies(node):
    config = load(node(1e12, envelopes=Envelopes(max_message_mib=64)))
    with pytest.raises(OperatorError, match="max_message_mib"):
        list(capacity_warnings(config, SHORT, MODEL_BYTES, network(8000)))


def test_check_measures_the_studys_model_and_fits_80_columns(node, tmp_path):
    file = tmp_path / "tried.toml"
    file.write_text(render_study(Study("digits", privacy=Privacy("sum"), rounds=Rounds(deadline_s=1.0))))
    result = CliRunner().invoke(main, ["check", str(file), "--config", str(node(1e12))])
    assert result.exit_code == 0, result.output
    assert "a model of 1.6 MB" in " ".join(result.stdout.split())
    assert max(map(len, result.stdout.splitlines()[1:])) <= 80


@pytest.mark.parametrize("routes", [("it dials us",) * 4, ("direct", *("through node1",) * 3)])
def test_only_sites_that_accept_connections_share_the_load(node, routes):
    (warning,) = capacity_warnings(load(node(1e12)), SHORT, MODEL_BYTES, network(50, routes))
    assert "set it to 2000 " in " ".join(warning.split())


def test_server_optimizer_counts_towards_the_size_limit(node):
    config = load(node(1e12, envelopes=Envelopes(max_message_mib=8)))
    assert not list(capacity_warnings(config, SHORT, 4_000_000, None))
    with pytest.raises(OperatorError, match="12 MB"):
        list(capacity_warnings(config, Study("s", aggregation=Aggregation("fedadam")), 4_000_000, None))
