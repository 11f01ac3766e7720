"""Only an approval of release 0.4 or earlier exempts a study from another name's privacy budget."""

from appliance.consent.approvals import Approvals
from appliance.protocol.study import Study


def test_approving_neither_creates_nor_ends_the_exemption(tmp_path):
    approvals = Approvals(tmp_path, "ask")
    study = Study("loans")
    assert not Approvals(tmp_path, "all").predates_shared_budgets(study)

    approvals.add(study, "root")
    assert not approvals.predates_shared_budgets(study)

    file = tmp_path / "approved" / study.digest.removeprefix("sha256:")
    file.write_text("loans, approved by root, 2026-12-23T21:28:33+00:00\n")
    approvals.add(study, "root")
    assert approvals.predates_shared_budgets(study)
