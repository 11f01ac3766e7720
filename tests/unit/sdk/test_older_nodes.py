"""The views recover their typed fields from the texts of a node that lacks them."""

import msgspec
import pytest

from appliance.common.routes import Failure, Route
from appliance.sdk.views.status import NetworkView, NodeView, Status
from appliance.sdk.views.studies import SiteView, StudyView
from tests.end_to_end.browser.scenes import healthy


@pytest.mark.parametrize(
    ("way", "route"),
    [
        ("direct", Route("direct")),
        ("it dials us", Route("inbound")),
        ("through node1 and node2", Route("relayed", ("node1", "node2"))),
        ("not reached yet", Route("none")),
        ("connection refused", Route("none", failure=Failure("connection refused"))),
    ],
)
def test_route(way, route):
    content = {"unreachable": {}, "messages_lost": {}, "datagrams_refused": {}, "ways": {"node3": way}}
    assert msgspec.convert(content, NetworkView).routes == {"node3": route}
    assert route.text == way


def test_absence_and_fault():
    assert msgspec.convert({"state": "missing", "reason": "it has refused the study"}, SiteView).absence == "refused"
    assert msgspec.convert({"state": "missing", "text": "is down"}, NodeView).is_down
    content = msgspec.to_builtins(healthy()) | {"faults": ["study: first.toml: no such file"]}
    del content["fault_areas"]
    assert msgspec.convert(content, Status).fault_areas == ["study"]


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        (
            "is training: round 7 of 30; privacy: epsilon 2",
            ("training: round 7 of 30", "round 7 of 30", "epsilon 2", ""),
        ),
        ("is running: sum 2", ("running: sum 2", "sum 2", "", "")),
        ("finished: it has failed: no rows", ("finished: it has failed: no rows", "", "", "no rows")),
    ],
)
def test_study_state(text, parts):
    content = {"name": "a", "state": "training", "text": text, "sites": {}}
    view = msgspec.convert(content | dict.fromkeys(("round", "model", "metrics", "best")), StudyView)
    assert (view.phrase, view.step, view.privacy, view.cause) == parts
