"""The rows of ``Node`` can be saved as JSON and Parquet."""

import copy
import json

import pandas as pd

from appliance.protocol.model_metadata import Metrics
from appliance.sdk.node import model_row
from tests.unit.node.api.entries import entry


def test_rows_can_be_saved_with_their_answer(tmp_path):
    metrics = Metrics(0.9, 0.25, 80)
    rows = copy.deepcopy([model_row(entry(0, answer=metrics)), model_row(entry(1))])

    answer = rows[0]["answer"]
    assert answer["loss"] == 0.25
    assert json.loads(json.dumps(rows, default=str))[0]["answer"]["loss"] == 0.25
    pd.DataFrame(rows).to_parquet(tmp_path / "rows.parquet")
    assert pd.read_parquet(tmp_path / "rows.parquet").answer[0]["loss"] == 0.25
