"""The routes from which the console loads one study."""

import aiohttp
import pytest
from msgspec.structs import replace

from appliance.node.api.curve_values import SitePoint
from appliance.node.api.curves import VERSIONS_WITH_ABSENCES
from appliance.node.api.site_curves import RecordedRound
from appliance.protocol.model_metadata import ClassResults, Metrics
from appliance.sdk.views.models import SiteResultView
from tests.unit.node.api.entries import LOANS, details, entry
from tests.unit.node.api.fake import FakeNode, served


async def _get(node, folder, path):
    async with (
        served(node, folder) as port,
        aiohttp.ClientSession() as session,
        session.get(f"http://127.0.0.1:{port}{path}") as response,
    ):
        return await response.json() if response.ok else response.status


@pytest.mark.parametrize(("since", "versions"), [(0, [0, 1, 2]), (2, [2]), (3, [])])
async def test_curves_begin_at_the_requested_version(tmp_path, since, versions):
    node = FakeNode()
    node.entries = [entry(version) for version in range(3)]
    assert [point["version"] for point in await _get(node, tmp_path, f"/v1/curves?since={since}")] == versions


@pytest.mark.parametrize(
    ("query", "status"), [("since=-1", 400), ("since=x", 400), ("since=" + "9" * 5000, 400), ("study=other", 404)]
)
async def test_curves_reject_an_invalid_query(tmp_path, query, status):
    assert await _get(FakeNode(), tmp_path, f"/v1/curves?{query}") == status


async def test_curves_hold_only_defined_scalar_metrics_and_recent_absences(tmp_path):
    node = FakeNode()
    by_class = ClassResults((1, 1), (1, 1), (1, 1), (None, None))
    metrics = Metrics(0.0, 1 / 3, 10, own={"loss": 1e15}, by_class=by_class)
    node.entries = [entry(version, metrics=metrics, absent={"node1": "down"}) for version in range(150)]
    points = await _get(node, tmp_path, "/v1/curves?study=digits")
    assert points[0]["metrics"] == {"loss": 0.333333, "own": {"loss": 1e15}}
    assert sum("absent" in point for point in points) == VERSIONS_WITH_ABSENCES
    assert "absent" in points[-1]


async def test_curves_hold_the_metrics_that_sites_have_shared(tmp_path):
    node = FakeNode()
    shared = SiteResultView(10, 0.5, Metrics(0.0, 1 / 3, 10), 1.0, limited=False, margins={"loss": 0.1})
    node.entries = [entry(0), entry(1, sites={"east": shared, "west": replace(shared, metrics=None)})]
    first, second = await _get(node, tmp_path, "/v1/curves?study=digits")
    assert "sites" not in first
    assert second["sites"] == {"east": {"metrics": {"loss": 0.333333}, "margins": {"loss": 0.1}}}


async def test_curves_add_recorded_results_only_to_the_model_that_they_evaluate(tmp_path):
    node = FakeNode()
    node.entries = [entry(version) for version in range(3)]
    sites = {"east": SitePoint({"loss": 0.5})}
    node.recorded = [RecordedRound(0, "sha256:" + "f" * 64, sites), RecordedRound(1, node.entries[1].digest, sites)]
    points = await _get(node, tmp_path, "/v1/curves?study=digits")
    assert [point.get("sites") for point in points] == [None, {"east": {"metrics": {"loss": 0.5}}}, None]


@pytest.mark.parametrize(("query", "names"), [("", ["loans", "b"]), ("?study=b", ["b"]), ("?study=c", [])])
async def test_studies_can_be_selected_by_name(tmp_path, query, names):
    node = FakeNode()
    node.details = [details(), details(replace(LOANS, name="b"))]
    assert [each["study"]["name"] for each in await _get(node, tmp_path, f"/v1/studies{query}")] == names
