"""A work order names the rollback that has undone an amendment, also long after it."""

from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.federation.studies.lineage import Lineage
from appliance.node.handlers.round_orders import build_work_order
from appliance.node.study_amendment import StudyAmender
from appliance.node.study_start import StudyStarter
from appliance.protocol.operator_requests import SetAmendment
from appliance.site.work_orders import AmendmentStart
from tests.unit.federation.studies.amended_run import NEW_CODE, STUDY, Run, following


def amendments(run):
    order = build_work_order(run.studies, run.state, "a", kind="train", round_=9, base=run.state.digest, min_updates=3)
    return order.amendments or ()


def start(run, index, **fields):
    return AmendmentStart(run.state.revisions[index].study.digest, **fields)


def amend(run, task):
    amended = run.amend(task=task)
    assert not run.submit("a", SetAmendment("s", amended.digest, "apply"))
    return amended


@pytest.fixture
def run():
    """Versions 2 and 3 are the rounds 1 and 2. The amendment has the versions 4 and 5."""
    run = Run()
    run.train(None, None)
    assert amendments(run) == ()
    amend(run, NEW_CODE)
    run.train(None, None)
    return run


def test_rollback_to_the_base_stays_in_later_orders(run):
    assert amendments(run) == (start(run, 1, after=2),)
    run.roll_back(3)
    assert amendments(run) == (start(run, 1, after=2, rollback=6, discarded_rounds=2),)

    assert not run.submit("a", SetAmendment("s", run.state.digest, "withdraw"))
    run.train(None, None)
    assert amendments(run) == (start(run, 1, after=2, until=4, rollback=6, discarded_rounds=2),)


def test_rollback_to_such_a_rollback_discards_the_rounds_since(run):
    run.roll_back(3)
    run.train(None)
    run.roll_back(6)
    assert amendments(run) == (start(run, 1, after=2, rollback=8, discarded_rounds=3),)


@pytest.mark.parametrize("target", [2, 4])
def test_rollback_to_another_model_discards_no_state(run, target):
    run.roll_back(target)
    assert amendments(run) == (start(run, 1, after=2),)


def test_rollback_to_a_round_that_has_changed_no_weight_discards_no_state(run):
    models = list(run.state.lineage.models)
    models[4] = replace(models[4], digest=models[3].digest)
    models[5] = replace(models[5], base=models[3].digest)
    run.state.lineage = Lineage(models)

    run.roll_back(4)
    assert amendments(run) == (start(run, 1, after=2),)


def test_rollback_stays_in_the_orders_of_a_later_amendment(run):
    run.roll_back(3)
    amend(run, STUDY.task)
    run.train(None)
    undone = start(run, 1, after=2, until=4, rollback=6, can_be_undone=False, discarded_rounds=2)
    assert amendments(run) == (undone, start(run, 2, after=4))

    run.roll_back(3)
    assert amendments(run) == (undone, start(run, 2, after=4, rollback=8, discarded_rounds=1))


def test_previous_amendment_can_be_undone_until_the_next_one_has_committed_a_model(run):
    amended = amend(run, STUDY.task)
    assert amendments(run) == (start(run, 1, after=2, until=4), start(run, 2, after=4))
    assert not run.submit("a", SetAmendment("s", amended.digest, "withdraw"))
    assert amendments(run) == (start(run, 1, after=2),)

    amend(run, STUDY.task)
    run.train(None)
    assert amendments(run) == (start(run, 1, after=2, until=4, can_be_undone=False), start(run, 2, after=4))


def test_amendment_to_which_the_study_has_returned_ends_with_its_second_period(run):
    amended = amend(run, STUDY.task)
    run.train(None)
    assert not run.submit("a", SetAmendment("s", amended.digest, "withdraw"))
    run.train(None)
    assert [each.until for each in amendments(run)] == [None, 5]

    amend(run, STUDY.task)
    assert [each.until for each in amendments(run)] == [6, 5, None]


async def test_trial_of_a_further_amendment_has_the_history_of_a_rounds_order(run):
    """Without it, the script would take the state of the current amendment for that of a withdrawn one."""
    context = MagicMock()
    context.core.studies = run.studies
    context.core.node = "a"
    context.core.stored = {run.state.lineage.head.digest}
    jobs = MagicMock()
    jobs.assign.side_effect = OperatorError("the test has no trainer")
    starter = StudyStarter(context, MagicMock(), MagicMock(), jobs=jobs, thread=MagicMock())

    amended = following(run.state.study, 3, task=STUDY.task)
    with pytest.raises(OperatorError):
        await StudyAmender(context, starter, MagicMock())._try_code(run.state, amended, pins=[])

    (order,) = jobs.assign.call_args.args
    assert order.amendments == (start(run, 1, after=2),)
