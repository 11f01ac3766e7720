"""The index of the studies equals a fresh one after every entry, and a validation copy never changes its original."""

import random

import pytest

from appliance.federation.studies.index import Memo
from appliance.federation.studies.retained_models import base_models, retained_models
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.operator_requests import ProtocolUpgrade, SetApproval
from appliance.protocol.settings import Models, Rounds
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.unit.federation.rounds.entries import Log

POLICY = Models(keep=2, hourly=1, daily=1)

pytestmark = pytest.mark.slow


def _indexed_facts(studies):
    index = studies.index
    latest = index.latest_finished_training
    return (
        index.positions,
        index.unfinished,
        [state.study.name for state in index.finished],
        index.names_by_start,
        index.finished_model_bytes,
        None if latest is None else latest.study.name,
        base_models(studies),
        retained_models(studies, POLICY),
    )


def _apply_random_entry(log, rng):
    name = rng.choice("abcd")
    state = log.studies.by_name.get(name)
    if state is None:
        log.start(name, "node1", rounds=Rounds(last=rng.randint(1, 3)))
        return

    step = rng.choice([*["train"] * 10, "pause", "resume", "stop", "delete", "decide", "upgrade", "recover"])
    if step == "train":  # a round may also be committed after its study was stopped
        log.studies.copy_lineage(name)
        log.studies.apply_model(log.next_proposal(name, rng.random()))
    elif step == "decide":
        log.submit("node1", SetApproval(name, state.digest, approves=rng.random() < 0.5))
    elif step == "upgrade":
        log.studies.upgrade(ProtocolUpgrade(protocol=PROTOCOL_VERSION, signatures={}))
    elif step == "recover":
        log.studies.on_recovery("node0", 0.0)
    else:
        log.set_state(name, step)


@pytest.mark.parametrize("seed", range(5))
def test_index_equals_fresh_index_after_every_entry(seed):
    rng = random.Random(seed)
    log = Log()
    for _ in range(150):
        _apply_random_entry(log, rng)
        fresh = Studies.decode(log.studies.encode())
        assert _indexed_facts(log.studies) == _indexed_facts(fresh)


@pytest.mark.parametrize("seed", range(5))
def test_validation_copies_leave_originals_unchanged_and_reach_same_state(seed):
    direct_rng = random.Random(seed)
    copied_rng = random.Random(seed)
    direct = Log()
    copied = Log()
    for _ in range(150):
        original = copied.studies
        before = original.encode(), _indexed_facts(original)
        copied.studies = original.copy_for_validation()

        _apply_random_entry(direct, direct_rng)
        _apply_random_entry(copied, copied_rng)

        assert (original.encode(), _indexed_facts(original)) == before
        assert copied.studies.encode() == direct.studies.encode()
        assert _indexed_facts(copied.studies) == _indexed_facts(direct.studies)


def test_ordinary_round_keeps_index():
    log = Log()
    log.start("a", "node1", rounds=Rounds(last=10))
    index = log.studies.index
    log.train("a", None, 0.5, 0.6)
    assert log.studies.index is index


def test_memo_computes_again_only_for_other_inputs():
    memo = Memo()
    assert memo.get(lambda: "first", inputs=(1,)) == "first"
    assert memo.get(lambda: "second", inputs=(1,)) == "first"
    assert memo.get(lambda: "third", inputs=(2,)) == "third"
