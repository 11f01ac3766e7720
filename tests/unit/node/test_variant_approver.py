"""Which studies a site's approval of variants covers."""

from unittest import mock

import pytest
from msgspec.structs import replace

from appliance.consent.approvals import VariantApproval
from appliance.federation.studies.data_history import DataHistory, SiteData
from appliance.node.variant_approver import VariantApprover
from appliance.protocol.data_reports import DataState
from appliance.protocol.operator_requests import SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import Privacy, Training
from appliance.protocol.study import Study
from tests.unit.consent.argument_rules_helpers import ALLOWED, script
from tests.unit.federation.rounds.cores import START, change_entry, new_core
from tests.unit.federation.rounds.entries import INITIAL_MODEL

ORIGINAL = Study("original", privacy=Privacy("sum", sites=("node0", "node1", "node2")))
VARIANT = replace(ORIGINAL, name="variant", training=Training(learning_rate=0.002))


def core_after_original(original=ORIGINAL, **terms):
    """Return the core of node0, which has approved one variant of a finished study."""
    core = new_core(study=None)
    core.on_entries_committed([change_entry(StartStudy(original, INITIAL_MODEL), "node0")], START)
    approval = SetApproval(original.name, original.digest, approves=True, variants=1, **terms)
    core.on_entries_committed([change_entry(approval, site) for site in ORIGINAL.privacy.sites], START)
    core.on_entries_committed([change_entry(SetStudyState(ORIGINAL.name, "stop"))], START)
    return core


def report_revision(core, revision):
    """Start another study of the dataset, in which node0 reports a revision of its data."""
    later = replace(ORIGINAL, name="later")
    core.on_entries_committed([change_entry(StartStudy(later, INITIAL_MODEL), "node0")], START)
    state = core.studies.by_name[later.name]
    history = DataHistory(sites={"node0": SiteData(DataState(revision=revision))})
    state.progress = replace(state.progress, data=history)


@pytest.mark.parametrize(("revision", "is_covered"), [(0, True), (1, False)])
def test_variant_is_covered_only_until_the_site_reports_changed_data(revision, is_covered):
    core = core_after_original()
    report_revision(core, revision)
    approval = VariantApproval(
        study=ORIGINAL, proposer="node0", started_at=0.0, initial_model=INITIAL_MODEL.digest, count=1
    )
    approver = VariantApprover(mock.Mock(core=core), mock.Mock(), read_approval=lambda _: approval, read_datasets=dict)

    coverage = approver.find_coverage(VARIANT, "node0", None)
    assert (coverage.original is not None) is is_covered, coverage.error


@pytest.mark.parametrize(
    ("arguments", "in_file", "is_covered"),
    [("--lr 0.03", ALLOWED, True), ("--lr 0.2", ALLOWED, False), ("--lr 0.03", {"--lr": ("-1",)}, False)],
)
def test_sweep_needs_the_value_in_both_the_log_and_the_file(arguments, in_file, is_covered):
    original = replace(ORIGINAL, task=script("--lr 0.1").task)
    core = core_after_original(original, allowed_arguments=ALLOWED)
    report_revision(core, 3)  # the dataset may have changed before the script's study
    approval = VariantApproval(
        study=original,
        proposer="node0",
        started_at=0.0,
        initial_model=INITIAL_MODEL.digest,
        count=1,
        allowed_arguments=in_file,
    )
    approver = VariantApprover(mock.Mock(core=core), mock.Mock(), read_approval=lambda _: approval, read_datasets=dict)

    coverage = approver.find_coverage(replace(original, task=script(arguments).task), "node0", None)
    assert (coverage.original is not None) is is_covered, coverage.error
