"""What ``test_long_study.py`` shares with other tests."""

from types import SimpleNamespace

from msgspec.structs import replace

from tests.simulated.virtual.invariants import Invariants


def allow_gaps(monkeypatch):
    """Check each retained entry against the committed one, and give the other invariants the complete lineage."""
    check_study = Invariants._check_study

    def check_with_gaps(self, state):
        known, head = self.lineages.get((state.study.name, state.started_by, state.started_at), []), state.lineage.head
        if head is None or head.version != len(known):
            return check_study(self, state)
        for model in state.lineage.models[:-1]:
            assert replace(model, judged=None) == replace(known[model.version], judged=None)
        complete = SimpleNamespace(head=head, models=[*known, head], entries=[*known, head])
        lineage, state.lineage = state.lineage, complete
        try:
            return check_study(self, state)
        finally:
            state.lineage = lineage

    monkeypatch.setattr(Invariants, "_check_study", check_with_gaps)
