"""An analysis selects rows by a category without listing its other values."""

from collections import Counter

import pytest

from appliance.analysis.run import run_locally
from appliance.analysis.statistics.analysis import statistics
from appliance.analysis.statistics.columns import read_columns
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import value_mapping_hint
from appliance.tables.identifiers import may_identify
from appliance.trainer.tabular.analysis_rows import TableRows
from appliance.trainer.tabular.cohort_values import find_rare_selection

COUNT = {"where": {"code": [428]}, "analyses": [{"method": "count"}]}
DECLARED = COUNT | {"categories": {"code": [428]}}


def select(tmp_path, content):
    path = tmp_path / "t.csv"
    path.write_text("code,x\n428,1\nV57,2\n,3\n428,4\n428.1,5\n")
    options = parse_options(content)
    rows = TableRows(Data("table", path), where_only=options.where_only)
    return read_columns(rows, options).index.tolist()


def test_unlisted_value_is_an_error_only_in_a_declared_category(tmp_path):
    assert select(tmp_path, COUNT) == [0, 3]
    with pytest.raises(OperatorError, match=r"task\.options\.categories"):
        select(tmp_path, DECLARED)


@pytest.mark.parametrize("analysis", [{"method": "count", "by": "code"}, {"method": "summary"}])
def test_no_table_describes_an_undeclared_column(analysis):
    with pytest.raises(OperatorError, match="categories"):
        parse_options(COUNT | {"analyses": [analysis]})


def test_hint_for_an_unlisted_value_never_merges_two_values_of_a_site():
    assert "500 mg" not in value_mapping_hint("dose", "1000 mg", ["500 mg"], ["500 mg", "1000 mg"])
    assert "500 mg" in value_mapping_hint("dose", "500mg", ["500 mg"], ["500mg"])


@pytest.mark.parametrize(("rows_with_code", "is_warned"), [(0, True), (9, True), (10, False)])
def test_result_counts_the_sites_with_few_rows_of_a_selected_value(tmp_path, rows_with_code, is_warned):
    content = COUNT | {"where": {"code": ["a", "b"]}}
    sites = {}
    for name, count in {"one": 30, "two": rows_with_code}.items():
        path = tmp_path / f"{name}.csv"
        path.write_text("code,x\n" + "a,1\n" * count + "b,2\nc,3\n" * 20)
        sites[name] = TableRows(Data("table", path), where_only=["code"])

    transcript, error = run_locally(statistics, content, sites)
    assert not error
    assert (b"at 1 of 2 sites" in transcript.result) is is_warned


@pytest.mark.parametrize(
    ("column", "rows_per_value", "is_identifier"),
    [("patient_id", 12, True), ("last_name", 12, True), ("token", 1, True), ("token", 12, False), ("diag_1", 1, False)],
)
def test_identifier_is_told_from_a_code_by_its_name_and_its_values(column, rows_per_value, is_identifier):
    counts = Counter({f"v{number}": rows_per_value for number in range(50)})
    assert may_identify(column, counts) is is_identifier


def test_mapping_is_suggested_only_for_a_value_that_the_site_lacks():
    left_out = Counter({"i": 200})
    assert "node.toml" not in find_rare_selection("stage", {"III": 194, "IV": 6}, left_out)
    assert '"i" =' not in find_rare_selection("stage", {"III": 194, "IV": 0}, left_out)
    assert "node.toml" in find_rare_selection("stage", {"III": 194, "IV": 0}, left_out)
