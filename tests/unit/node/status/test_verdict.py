"""Property: the verdict never calls a cluster healthy while its status lists a problem or a warning."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from appliance.cli.status import render
from appliance.common.absence_reasons import ABSENCE_TEXTS
from appliance.common.fault_registry import Fault
from appliance.common.problems.studies import CODE_FAILED
from appliance.node.status.diagnostics import diagnose, with_proposals
from appliance.node.status.problem_views import report
from appliance.sdk.views.models import SiteResultView
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import CertificateView, DiskView
from appliance.sdk.views.studies import SiteView, SlowRoundView, StallView
from tests.end_to_end.browser.scenes import NODES, healthy, study

HEALTHY = healthy()
nodes = st.sampled_from(NODES)


def _status_change(**fields):
    return lambda status: replace(status, **fields)


def _study_change(fields):
    return lambda status: replace(status, studies=[replace(status.studies[0], **fields), *status.studies[1:]])


def _node_change(node, fields):
    return lambda status: replace(status, nodes={**status.nodes, node: replace(status.nodes[node], **fields)})


def _site_change(node, reason):
    return lambda status: replace(status, sites={**status.sites, node: SiteView("missing", reason)})


def _peer_down(node):
    return lambda status: replace(status, peers={**status.peers, node: "down"})


def _queue(max_rounds, lacks):
    queued = study("next", "waiting", "is queued", version=None, behind=["digits"], lacks=lacks, age_s=60.0)
    return lambda status: replace(status, studies=[replace(status.studies[0], max_rounds=max_rounds), queued])


STUDY_CHANGES = [
    {"notes": ["The data of node0 changed after round 12."]},
    {"site_results": {"node1": SiteResultView(10, 0.2, None, 9.0, limited=True)}},
    {"problems": [ProblemView("metrics-outlier", "Its metrics stand apart.", "Check its data.", study="digits")]},
    {"stall": StallView(900.0)},
    {"slow_round": SlowRoundView(10.0, 900.0, 60.0)},
    {"rejection": "it is invalid"},
    {"state": "paused"},
    {"state": "finished"},
]
NODE_CHANGES = [{"disk": DiskView(1, 10**12)}, {"clock_ahead_s": 9000.0}, {"certificate_expires_in_days": 1.0}]
changes = st.one_of(
    st.sampled_from(STUDY_CHANGES).map(_study_change),
    st.builds(_node_change, nodes, st.sampled_from(NODE_CHANGES)),
    st.builds(_site_change, nodes, st.sampled_from(sorted(ABSENCE_TEXTS.values()))),
    st.sampled_from(NODES[1:]).map(_peer_down),
    st.builds(_queue, st.sampled_from([None, 100]), st.integers(0, 1)),
    st.sampled_from(
        [
            _status_change(leader=None),
            _status_change(is_member=False),
            _status_change(voters=list(NODES[:2])),
            _status_change(faults=["data: the study digits has a constant column: check it"], fault_areas=["data"]),
            _status_change(
                faults=["this node's certificate: it expires soon"], fault_areas=["this node's certificate"]
            ),
            _status_change(certificate=CertificateView(0.0, 1.0, 0.0)),
        ]
    ),
)


def _warnings(status):
    """Return everything that ``status`` or the console displays as a problem or a warning."""
    studies = status.studies
    return [
        *status.problems,
        *status.faults,
        *(name for name, count in status.must_be_zero.items() if count),
        *(name for name, node in status.nodes.items() if node.state == "missing"),
        *(finding for each in studies for finding in (*each.problems, *each.notes)),
        *(site for each in studies for site, result in each.site_results.items() if result.limited),
        *(text for text in status.outlook if "One more failure" in text),
    ]


@pytest.mark.slow
@settings(max_examples=300, derandomize=True, deadline=None)
@example([])
@given(st.lists(changes, max_size=3))
def test_verdict_is_healthy_only_without_problems_and_warnings(applied):
    status = HEALTHY
    for change in applied:
        status = change(status)
    status = diagnose(status)
    is_called_healthy = "healthy" in status.verdict.lower()
    assert not (is_called_healthy and _warnings(status))
    assert is_called_healthy or applied
    assert status.verdict in render(status).renderables[0].plain


@pytest.mark.parametrize("phase", ["pending", "refused"])
def test_node_with_only_a_proposal_names_it(phase):
    empty = diagnose(replace(HEALTHY, studies=[], study=None, sites={}))
    status = with_proposals(empty, [study("risk", "waiting", "is proposed", version=None, proposal=phase)])

    assert status.verdict != empty.verdict
    assert "risk" in status.underway
    assert with_proposals(HEALTHY, status.studies).verdict == HEALTHY.verdict


def test_fault_in_one_study_does_not_hide_the_failure_of_another():
    failures = [report(CODE_FAILED, node="node0", study=name, reason="IndexError") for name in ("digits", "other")]
    status = replace(HEALTHY, studies=[replace(HEALTHY.studies[0], problems=failures)])

    problems = diagnose(status, [Fault.from_error("training", IndexError(), "digits")]).distinct_problems

    assert {(each.kind, each.study) for each in problems} == {("fault-training", "digits"), ("code-failed", "other")}
