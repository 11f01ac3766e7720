"""The statistics round: column sums go from the trainer through sealed envelopes into the model."""

from pathlib import Path

import numpy as np
import pytest

from appliance.aggregation.column_statistics import ColumnSums, columns_to_report
from appliance.aggregation.serialization import parse_model, read_network_layout, serialize
from appliance.federation.runtime.job_dependencies import KeyPool
from appliance.protocol.messages import EnvelopeMessage
from appliance.protocol.settings import Data
from appliance.trainer.tabular.task import tabular
from tests.unit.federation.sealed.jobs_helpers import Pair

OPTIONS = {"label": "paid", "classes": ["no", "yes"], "numbers": ["income"], "hidden": [4]}


@pytest.fixture
def pair(tmp_path: Path, keys: KeyPool) -> Pair:
    path = tmp_path / "t.csv"
    path.write_text("income,paid\n" + "".join(f"{number},{'yes' if number > 30 else 'no'}\n" for number in range(60)))
    pair = Pair(tmp_path, keys, task=tabular(Data("table", path), OPTIONS, tmp_path))
    pair.fetch_base()
    pair.start_round(kind="describe")
    return pair


def test_aggregator_writes_pooled_column_statistics_into_model(pair: Pair) -> None:
    """One site's sums come from its trainer; the other's are synthetic."""
    finished = pair.train("describe")
    assert finished is not None
    first = pair.deliver(finished)
    others = np.full((40, 2), 100.0, np.float32)
    pair.counts = ColumnSums.from_table(others).encode()
    second = pair.deliver(pair.save_update(serialize({}, ())))
    for decrypted in (first, second):
        assert decrypted.rejection == ""
        pair.leader.sealed.add_update(decrypted.handle)
    result = pair.leader.sealed.aggregate()
    assert result.metrics is None
    base, model = pair.leader_models.require(pair.base, "it"), pair.leader_models.require(result.digest, "it")
    layout = read_network_layout(model)
    before, after = parse_model(base, layout), parse_model(model, layout)
    assert [name for name in after if not np.array_equal(after[name], before[name])] == ["0.pooled"]
    local_sums = pair.trainer.column_sums()
    assert np.array_equal(after["0.pooled"], (local_sums + ColumnSums.from_table(others)).pooled_statistics())
    exact = np.frombuffer(result.column_totals, "<f4").reshape(4, 2)
    assert exact[0].tolist() == [local_sums.columns[0][0] + 40] * 2
    assert (columns_to_report(base), columns_to_report(model)) == (2, 0)


@pytest.mark.parametrize(
    "content", [b"", bytes(100), ColumnSums(((3, 0, 5, 9),) * 2).encode(), ColumnSums.zeros(3).encode()]
)
def test_invalid_column_sums_are_rejected(pair: Pair, content: bytes) -> None:
    pair.counts = content
    assert "sums" in pair.deliver(pair.save_update(serialize({}, ()))).rejection


def test_statistics_round_envelopes_have_equal_length(pair: Pair) -> None:
    lengths = set()
    for counts, samples in (
        (ColumnSums.zeros(2), 1),
        (ColumnSums.from_table(np.full((999, 2), -1e17, np.float32)), 10**12),
    ):
        pair.counts = counts.encode()
        pending = pair.save_update(serialize({}, ()), samples)
        sealed = pair.sealed.seal_update(pending, pair.announcement, pair.token_key, "float32")
        assert isinstance(sealed, EnvelopeMessage)
        lengths.add(len(sealed.envelope))
    assert len(lengths) == 1
