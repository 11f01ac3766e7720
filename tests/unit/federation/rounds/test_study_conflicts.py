"""Studies that can't share a site: which of them waits, and that no two wait for each other."""

import itertools
import random

import pytest

from appliance.federation.rounds.study_conflicts import Demands, find_conflicts
from appliance.protocol.messages import SitePrograms
from appliance.protocol.settings import Privacy, Rounds
from tests.unit.federation.rounds.entries import Log
from tests.unit.federation.rounds.side_by_side import Follower

SITES = ("node0", "node1", "node2", "node3")
PRIVATE = {"privacy": Privacy("sealed", trusted_sites=True, epsilon=1.0), "rounds": Rounds(last=9)}


def random_demands(rng: random.Random) -> list[Demands]:
    log = Log()
    demands = []
    for name in "abcde":
        log.start(name, *SITES, rounds=Rounds(last=rng.choice([None, 5, 50])))
        log.train(name, *[None] * rng.randrange(3))
        sites = rng.sample(SITES, rng.randint(1, 3))
        in_memory, unnamed, budgeted = (frozenset(site for site in sites if rng.random() < 0.3) for _ in range(3))
        demands.append(Demands(log.studies.by_name[name], frozenset(sites), "script", in_memory, unnamed, budgeted))
    return demands


@pytest.mark.parametrize("seed", range(20))
def test_study_waits_only_for_one_that_runs_and_shares_a_site(seed: int) -> None:
    rng = random.Random(seed)
    demands = {each.state.study.name: each for each in random_demands(rng)}
    blocked = rng.sample(sorted(demands), rng.randrange(3))

    conflicts = find_conflicts(demands.values(), lambda each: each.state.study.name not in blocked)
    for name, conflict in conflicts.items():
        assert conflict.holder not in conflicts
        assert conflict.holder not in blocked
        assert demands[name].sites & demands[conflict.holder].sites


@pytest.mark.parametrize("seed", range(20))
def test_studies_that_run_together_lose_no_state_and_share_no_budget(seed: int) -> None:
    demands = random_demands(random.Random(seed))
    conflicts = find_conflicts(demands, lambda _: True)

    running = [each for each in demands if each.state.study.name not in conflicts]
    for first, second in itertools.permutations(running, 2):
        assert not first.state_sites & second.sites
        assert not first.unnamed_sites & second.unnamed_sites
        assert not first.budget_sites & second.budget_sites


def test_second_private_study_waits_unless_every_site_reports_that_it_has_no_total_budget() -> None:
    follower = Follower("a", "b", **PRIVATE)
    follower.commit_round("a")  # the study that has committed last keeps its sites
    board = follower.core.board
    board.programs = {"node0": SitePrograms(), "node1": SitePrograms()}
    follower.wait(1)
    assert list(board.conflicts) == ["b"]

    board.programs["node2"] = SitePrograms()
    follower.wait(1)
    assert not board.conflicts


def test_site_does_not_train_for_a_study_that_waits() -> None:
    follower = Follower("a", "b", **PRIVATE)
    follower.commit_round("a")
    follower.hear_from_leader()
    assert follower.training == "a"
    follower.finish("a")
    follower.wait(1)
    assert follower.training is None


def test_trial_waits_for_an_approved_study_but_not_for_one_that_lacks_sites() -> None:
    log = Log()
    log.studies.protocol = 2
    log.start("trial", *SITES, trial=True)
    log.train("trial", None)
    log.start("real", *SITES)
    nowhere = frozenset()
    demands = [Demands(state, frozenset(SITES), "", nowhere, nowhere, nowhere) for state in log.studies.unfinished()]

    assert list(find_conflicts(demands, lambda _: True)) == ["trial"]
    assert not find_conflicts(demands, lambda each: each.state.study.is_trial)
