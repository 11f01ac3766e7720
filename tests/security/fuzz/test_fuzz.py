"""Replays the corpus and mutations of it through each target, and runs atheris for one second if it is installed."""

import importlib.util
import random
import subprocess
import sys
from pathlib import Path

import pytest

from appliance.cluster.consensus.wal import ConsensusLog
from tests.security.fuzz import raft_targets, targets
from tests.security.fuzz.__main__ import MAX_INPUT_BYTES
from tests.security.fuzz.structure import MUTATORS, ByteMutator
from tests.security.fuzz.targets import TARGETS

CORPUS = Path(__file__).with_name("corpus")
NUM_INPUTS = 500
"""Number of mutated inputs per target."""


def _bytewise(content: bytes, max_size: int, _: int, mutate_bytes: ByteMutator) -> bytes:
    """Mutate an input that is not msgpack."""
    return mutate_bytes(content, max_size)


def test_every_target_has_corpus() -> None:
    assert {path.name for path in CORPUS.iterdir()} == TARGETS.keys()
    assert all(any((CORPUS / name).iterdir()) for name in TARGETS)


@pytest.mark.parametrize("name", TARGETS)
def test_corpus_raises_only_documented_errors(name: str) -> None:
    for file in sorted((CORPUS / name).iterdir()):
        content = file.read_bytes()
        # Intact, truncated and extended.
        for each in (content, content[: len(content) // 2], content[:-1], content + b"\0", content + content):
            TARGETS[name](each)


def test_log_seeds_open_successfully(monkeypatch: pytest.MonkeyPatch) -> None:
    """A target that rejects all its seeds would never find anything."""
    opened = []

    def record(log: ConsensusLog) -> None:
        opened.append((len(log.recovered.entries), log.hard_state.commit))

    monkeypatch.setattr(raft_targets, "begin", record)
    for file in sorted((CORPUS / "log").glob("seed-*")):
        targets.log(file.read_bytes())
    assert len(opened) >= 10
    assert max(opened) == (2, 3)


@pytest.mark.parametrize("name", TARGETS)
def test_mutated_corpus_raises_only_documented_errors(name: str) -> None:
    """Deterministic. ``make nightly`` searches further with a coverage-guided fuzzer."""
    corpus = [file.read_bytes() for file in sorted((CORPUS / name).iterdir())]
    rng = random.Random(name)

    def corrupt(content: bytes, max_size: int) -> bytes:
        changed = bytearray(content or b"\0")
        for _ in range(rng.randint(1, 4)):
            changed[rng.randrange(len(changed))] = rng.randrange(256)
        start, stop = sorted(rng.choices(range(len(changed) + 1), k=2))
        part = changed[start:stop]
        changed[start:stop] = rng.choice((part, part, b"", part + part))
        return bytes(changed[:max_size])

    mutator = MUTATORS.get(name, _bytewise)
    for seed in range(NUM_INPUTS):
        content = mutator(rng.choice(corpus), MAX_INPUT_BYTES, seed, corrupt)
        try:
            TARGETS[name](content)
        except Exception as error:
            raise AssertionError(f"{name} raises {error!r} for {content!r}") from error


@pytest.mark.release
@pytest.mark.skipif(importlib.util.find_spec("atheris") is None, reason="needs atheris: make setup-fuzz")
def test_fuzzer_runs_without_findings(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.security.fuzz", "mesh", "--seconds", "1", "--log", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, (
        result.stdout + result.stderr + (tmp_path / "mesh.log").read_text(errors="replace")[-3000:]
    )
