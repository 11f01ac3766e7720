"""A script draws from its study's seed until its loop begins, and afterwards from its own or a secret one."""

import json
import os
import subprocess
import sys

import pytest

from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Privacy, Training
from appliance.protocol.study import Amends, Study
from appliance.system.study_seed import SEED_VARIABLE
from appliance.trainer.programs import site_customization
from appliance.trainer.programs.script_seed import seed_variables

FEDERATED = Bundle({"train.py": "for epoch in federate(model):\n    pass\n"})
SCRIPT = """\
import json, random, sys
assert "numpy" not in sys.modules and "torch" not in sys.modules
import numpy as np
from appliance.system.study_seed import release_study_seed

def draw():
    return [random.random(), np.random.rand()]

OWN_CODE
before = draw()
release_study_seed()
print(json.dumps({"before": before, "after": draw()}))
"""
WORKERS = """\
import json, multiprocessing, random, sys
import numpy as np
import torch
from p2pfl_node import federate

def draw():
    return [random.random(), np.random.rand(), torch.rand(1).item()]

def rank(index):
    before = draw()
    federate(torch.nn.Linear(1, 1), train_samples=1)
    with open(f"rank{index}.json", "w") as file:
        json.dump({"before": before, "after": draw()}, file)

if __name__ == "__main__":
    torch.multiprocessing.spawn(rank, nprocs=2)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(json.dumps({"main": draw(), "worker": pool.apply(draw)}))
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "sitecustomize.py").symlink_to(site_customization.__file__)
    path = os.pathsep.join([str(tmp_path), os.getcwd()])
    environment = {**os.environ, "PYTHONPATH": path, **seed_variables(Study("s"), FEDERATED)}

    def run_script(source):
        (tmp_path / "train.py").write_text(source)
        return json.loads(subprocess.check_output([sys.executable, "train.py"], env=environment, cwd=tmp_path))

    return run_script


def all_differ(first, second):
    return all(a != b for a, b in zip(first, second, strict=True))


def test_seed_follows_the_studys_key_and_not_its_revision():
    first = Study("s")
    amended = Study("s", description="amended", amends=Amends(2, first.digest, first.digest))
    other = Study("s", training=Training(seed=1))

    assert seed_variables(first, FEDERATED) == seed_variables(amended, FEDERATED) != seed_variables(other, FEDERATED)
    assert SEED_VARIABLE in seed_variables(first, Bundle({"a.py": "p2pfl_node.federate_trainer(trainer)"}))


def test_program_that_may_add_its_own_noise_is_not_seeded():
    assert not seed_variables(Study("s", privacy=Privacy(epsilon=1.0)), FEDERATED)
    assert not seed_variables(Study("s"), Bundle({"train.py": "# not federate(model)\nSite().work()\n"}))


TEMPORARY_SEED = """
states = random.getstate(), np.random.get_state()
random.seed(0), np.random.seed(0)
random.setstate(states[0]), np.random.set_state(states[1])
"""


@pytest.mark.slow
@pytest.mark.parametrize("own_code", ["", TEMPORARY_SEED], ids=["unseeded", "seeded by a library for a moment"])
def test_processes_draw_the_same_numbers_only_before_the_loop(run, own_code):
    first, second = (run(SCRIPT.replace("OWN_CODE", own_code)) for _ in range(2))
    assert first["before"] == second["before"]
    assert all_differ(first["after"], second["after"])


@pytest.mark.slow
def test_scripts_own_seed_continues_in_the_loop(run):
    first, second = (run(SCRIPT.replace("OWN_CODE", "random.seed(5), np.random.seed(5)")) for _ in range(2))
    assert first == second


@pytest.mark.slow
def test_spawned_ranks_get_the_seed_until_their_loop_and_a_pools_workers_do_not(run, tmp_path):
    drawn = run(WORKERS)
    first, second = (json.loads((tmp_path / f"rank{index}.json").read_text()) for index in range(2))

    assert first["before"] == second["before"] == drawn["main"]
    assert all_differ(first["after"], second["after"])
    assert all_differ(drawn["worker"], drawn["main"])
