"""The corpus and its neighbours through each target, and one second under the fuzzer, where it is installed."""

import importlib.util
import random
import subprocess
import sys
from pathlib import Path

import pytest

from appliance.storage.wal import ConsensusLog
from tests.fuzz import raft_targets, targets
from tests.fuzz.__main__ import LARGEST
from tests.fuzz.structure import MUTATORS, Bytes
from tests.fuzz.targets import TARGETS

CORPUS = Path(__file__).with_name("corpus")
INPUTS = 500
"""For each target."""


def _bytewise(content: bytes, most: int, _: int, plain: Bytes) -> bytes:
    """Mutate what is no msgpack."""
    return plain(content, most)


def test_each_target_has_a_corpus() -> None:
    assert {path.name for path in CORPUS.iterdir()} == TARGETS.keys()
    assert all(any((CORPUS / name).iterdir()) for name in TARGETS)


@pytest.mark.parametrize("name", TARGETS)
def test_the_corpus_raises_nothing_that_is_not_documented(name: str) -> None:
    for file in sorted((CORPUS / name).iterdir()):
        content = file.read_bytes()
        # Whole, cut at several places, and with a tail.
        for each in (content, content[: len(content) // 2], content[:-1], content + b"\0", content + content):
            TARGETS[name](each)


def test_the_valid_logs_get_past_their_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    """A target whose examples are all refused would find nothing, however long it runs."""
    opened = []

    def note(log: ConsensusLog) -> None:
        opened.append((len(log.recovered.entries), log.hard_state.commit))

    monkeypatch.setattr(raft_targets, "begin", note)
    for file in sorted((CORPUS / "log").glob("seed-*")):
        targets.log(file.read_bytes())
    assert len(opened) >= 10
    assert max(opened) == (2, 3)


@pytest.mark.parametrize("name", TARGETS)
def test_inputs_near_the_corpus_raise_nothing_that_is_not_documented(name: str) -> None:
    """Always the same ones. ``make nightly`` searches on under a fuzzer that sees which branches an input takes."""
    corpus = [file.read_bytes() for file in sorted((CORPUS / name).iterdir())]
    chance = random.Random(name)

    def harmed(content: bytes, most: int) -> bytes:
        changed = bytearray(content or b"\0")
        for _ in range(chance.randint(1, 4)):
            changed[chance.randrange(len(changed))] = chance.randrange(256)
        start, stop = sorted(chance.choices(range(len(changed) + 1), k=2))
        part = changed[start:stop]
        changed[start:stop] = chance.choice((part, part, b"", part + part))
        return bytes(changed[:most])

    mutator = MUTATORS.get(name, _bytewise)
    for seed in range(INPUTS):
        content = mutator(chance.choice(corpus), LARGEST, seed, harmed)
        try:
            TARGETS[name](content)
        except Exception as error:
            raise AssertionError(f"{name} raises {error!r} for {content!r}") from error


@pytest.mark.skipif(importlib.util.find_spec("atheris") is None, reason="atheris is not installed")
def test_the_fuzzer_runs(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.fuzz", "mesh", "--seconds", "1", "--log", str(tmp_path)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr + (tmp_path / "mesh.log").read_text(errors="replace")[-3000:]
