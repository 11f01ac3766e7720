"""The replicated rule that pauses a trial study."""

from appliance.federation.studies.state_machine import Studies
from tests.unit.federation.rounds.entries import Log

MEMBERS = ("node0", "node1", "node2")


def _log_with_trial() -> Log:
    log = Log()
    log.studies.protocol = 2
    log.start("trial", *MEMBERS, trial=True)
    log.train("trial", None, 0.5)
    return log


def _states(studies: Studies) -> dict[str, str]:
    return {name: state.state for name, state in studies.by_name.items()}


def test_first_model_of_another_study_pauses_only_trials() -> None:
    log = _log_with_trial()
    log.start("endless", *MEMBERS)
    log.start("explicit", *MEMBERS, trial=False)
    log.start("real", *MEMBERS)
    assert set(_states(log.studies).values()) == {"open"}
    log.train("real", None)
    assert _states(log.studies) == {"trial": "paused", "endless": "open", "explicit": "open", "real": "open"}
    assert Studies.decode(log.studies.encode()).by_name["trial"].is_preempted


def test_trial_does_not_pause_another_trial_or_replace_an_operators_decision() -> None:
    log = _log_with_trial()
    log.start("second", *MEMBERS, trial=True)
    log.train("second", None)
    assert _states(log.studies)["trial"] == "open"
    log.set_state("trial", "pause")
    log.set_state("second", "stop")
    log.start("real", *MEMBERS)
    log.train("real", None)
    assert not any(state.is_preempted for state in log.studies.by_name.values())


def test_trial_that_is_committed_after_the_real_study_is_paused_too() -> None:
    log = Log()
    log.start("real", *MEMBERS)
    log.train("real", None)
    log.start("trial", *MEMBERS, trial=True)
    log.train("real", 0.5)
    assert log.studies.by_name["trial"].is_preempted


def test_resumed_trial_keeps_its_place_until_it_has_trained_also_across_a_snapshot() -> None:
    log = _log_with_trial()
    log.start("real", *MEMBERS)
    log.train("real", None)
    log.set_state("trial", "resume")
    log.studies = Studies.decode(log.studies.encode())
    log.train("real", 0.5)
    assert _states(log.studies)["trial"] == "open"
    log.train("trial", 0.6)
    log.train("real", 0.6)
    assert log.studies.by_name["trial"].is_preempted


def test_uncommitted_model_pauses_the_trial_only_in_the_validators_copy() -> None:
    log = _log_with_trial()
    log.start("real", *MEMBERS)
    before, copy = log.studies.encode(), log.studies.copy()
    copy.copy_lineage("real")
    assert copy.apply_model(log.next_proposal("real"))
    assert copy.by_name["trial"].is_preempted
    assert log.studies.encode() == before
