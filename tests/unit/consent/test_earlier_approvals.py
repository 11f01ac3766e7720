"""A stored approval tells whether it is of release 0.4 or earlier."""

from appliance.consent.approvals import Approvals
from appliance.protocol.study import Study


def test_approving_again_keeps_the_format_of_the_stored_approval(tmp_path):
    approvals = Approvals(tmp_path, "ask")
    study = Study("loans")
    assert not Approvals(tmp_path, "all").predates_shared_budgets(study)

    approvals.add(study, "root")
    assert not approvals.predates_shared_budgets(study)

    file = tmp_path / "approved" / study.digest.removeprefix("sha256:")
    file.write_text("loans, approved by root, 2026-12-23T21:28:33+00:00\n")
    approvals.add(study, "root")
    assert approvals.predates_shared_budgets(study)
