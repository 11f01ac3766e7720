"""Values and columns that the drafting site lacks, and the kinds of problem that other sites learn."""

import asyncio

import numpy as np
import pytest

from appliance.aggregation.model_schema import find_schema_difference
from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.node.api.work_queue import WorkQueue
from appliance.protocol.settings import Privacy
from appliance.protocol.study import Study
from appliance.site.work_orders import Assignment, WorkOrder
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.read_mode import ReadMode
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.dataset import read_dataset

OPTIONS = {"label": "y", "classes": ["no", "yes"], "categories": {"x": ["a"]}}


def read(directory, cells, mode=ReadMode.INFERRED, **options):
    (path := directory / "t.csv").write_text("y,x\n" + "".join(f"no,{cell}\n" for cell in cells))
    return read_dataset(path, parse_options(OPTIONS | options), ColumnMapping(), mode)


@pytest.mark.parametrize("mode", ReadMode)
def test_unlisted_values_get_one_code_in_any_spelling(tmp_path, mode):
    ours = read(tmp_path, ["", "a", "b", "1.5", "1", "10", "2020-01-02"], mode, unlisted_buckets=1024).features
    theirs = read(tmp_path, ["NA", "A", " B", "1.50", "True", "1e+1", "2020-01-02 00:00"], mode, unlisted_buckets=1024)
    assert ours.tolist() == theirs.features.tolist()
    assert ours[:3, 0].tolist() == [0, 1, 1019]
    assert len(np.unique(ours)) == 7


@pytest.mark.parametrize("mode", ReadMode)
def test_untyped_and_optional_columns_are_read(tmp_path, mode):
    dataset = read(tmp_path, ["1.5", "b", ""], mode, numbers=["x", "z"], categories={"x": 8}, optional=["z"])
    np.testing.assert_equal(dataset.features, [[1.5, np.nan, 0], [np.nan, np.nan, 2], [np.nan, np.nan, 0]])


def test_schema_has_unlisted_buckets_only_if_they_are_set():
    old, new = parse_options(OPTIONS).schema, parse_options(OPTIONS | {"unlisted_buckets": 8}).schema
    assert "unlisted" not in str(old.to_metadata())
    assert "unlisted_buckets" in find_schema_difference(old, new)


@pytest.mark.parametrize(
    "options", [{"trees": {}}, {"calibrate": True}, {"hidden": [8], "model": "trees"}, {"optional": ["y"]}]
)
def test_option_without_effect_is_rejected(options):
    with pytest.raises(OperatorError, match=f"options.{next(iter(options))}:"):
        parse_options(OPTIONS | options)


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({"classes": ["p", "q"]}, "unknown-class"),
        ({"numbers": ["z"]}, "missing-column"),
        ({"numbers": ["x"], "categories": {}}, "unreadable-values"),
    ],
)
def test_data_error_has_its_kind(tmp_path, options, kind):
    with pytest.raises(DataError) as raised:
        read(tmp_path, "bc", **options)
    assert raised.value.problem == kind


def test_categories_with_buckets_are_a_problem_only_if_no_row_matches(tmp_path):
    assert read(tmp_path, "bc").notes[0].problem == "merged-categories"
    assert read(tmp_path, "bc", unlisted_buckets=8).notes[0].problem == "merged-categories"
    assert read(tmp_path, "abc", unlisted_buckets=8).notes[0].problem is None


@pytest.mark.parametrize(
    ("privacy", "shared"), [(Privacy("sealed"), "unknown-class"), (Privacy("sealed", epsilon=1.0), "other")]
)
def test_failure_is_shared_until_a_retry_progresses_and_without_its_kind_under_dp(privacy, shared):
    async def scenario():
        queue = WorkQueue(lambda: 0.0, None)
        first, retry = (Assignment(WorkOrder("train", 1, None, Study("s", privacy=privacy))) for _ in range(2))
        queue._enqueue(first)
        first.data_problem = "unknown-class"
        queue.on_failure(first.order.number, OperatorError("y is ICU"))
        queue._enqueue(retry)
        assert [each.kind for each in queue.problems] == [shared]
        queue.on_progress(retry.order.number, 0.1, "")
        assert not queue.problems

    asyncio.run(scenario())
