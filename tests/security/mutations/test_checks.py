"""The mutation catalogue matches the code, and failures are summarized correctly."""

from pathlib import Path

import pytest

from tests.security.mutations.catalogue import MUTATIONS
from tests.security.mutations.checks import _summarize_pytest, _summarize_simulator
from tests.security.mutations.mutation import Mutation

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_mutation_applies_to_current_source(mutation: Mutation) -> None:
    """A stale mutation would hide a missing check, and so would a mutant that fails because it does not compile."""
    mutant = mutation.mutated_source(ROOT)
    assert mutant != (ROOT / mutation.file).read_text()
    compile(mutant, mutation.file, "exec")


def test_failure_summary_names_seed_or_test() -> None:
    output = "200 of 2000 seeds hold\nelection safety: a and b both lead term 2\n  0.1  a starts\nreplay: x --seed 17\n"
    assert _summarize_simulator(output) == "seed 17: election safety: a and b both lead term 2"
    assert _summarize_simulator("Traceback\nImportError: x\n") == "ImportError: x"
    assert _summarize_pytest("...F\nFAILED tests/unit/a/test_b.py::test_c[1-2] - AssertionError: x\n1 failed\n") == (
        "test_b.py::test_c[1-2]"
    )
    assert _summarize_pytest("no tests ran\n") == "no tests ran"
