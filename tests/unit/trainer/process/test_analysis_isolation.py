"""A plug-in's runs share no state, and import no unpinned code from the code directory."""

import sys

import pytest

from appliance.analysis.result import decode_tables
from appliance.analysis.run import run_locally
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.settings import TaskSettings
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.process.analysis_loader import load_analysis
from tests.unit.analysis.run_helpers import SITES

HELPER = "FACTOR = 2\n"
CACHING = """
cache = {}

def analysis(rows, options):
    x = cache.setdefault("x", rows.numbers("x"))
    (total,) = yield [x.sum()]
    if options:
        raise AnalysisError(f"implausible: {x}")
    return {"t": {"total": [total]}}
"""
BODY = "    yield [1]\n    {}\n    return {{'t': {{'total': [FACTOR]}}}}\n"
IMPORT = "from isolation_helper import FACTOR"


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "isolation_helper.py").write_text(HELPER)

    def run(source, options=(), files=()):
        (tmp_path / "isolation_plugin.py").write_text(f"from p2pfl_node import AnalysisError\n{source}")
        name = "isolation_plugin:analysis"
        task = TaskSettings(name, code=code_digest(name, tmp_path), files=dict(files), kind="analysis")
        transcript, error = run_locally(load_analysis(task, tmp_path), dict(options), SITES)
        return error or decode_tables(transcript.result)["t"].columns["total"]

    yield run
    for name in ("isolation_plugin", "isolation_helper"):
        sys.modules.pop(name, None)


@pytest.mark.slow
def test_module_state_mixes_no_sites_and_puts_no_row_into_an_error(run):
    assert run(CACHING) == [-0.5]
    assert "own rows" in run(CACHING, {"fail": True})


@pytest.mark.release
@pytest.mark.parametrize(("first", "later"), [(IMPORT, "pass"), ("", IMPORT)], ids=["at once", "after a sum"])
def test_helper_runs_only_if_it_is_pinned(run, first, later):
    source = f"{first}\ndef analysis(rows, options):\n{BODY.format(later)}"
    with pytest.raises(OperatorError, match=r"task\.files"):
        run(source)
    assert run(source, files={"isolation_helper.py": compute_digest(HELPER.encode())}) == [2]


@pytest.mark.slow
def test_lazily_imported_helper_keeps_the_state_of_its_own_run(run):
    source = """
def analysis(rows, options):
    import isolation_helper
    isolation_helper.rows = len(rows.numbers("x"))
    yield [1]
    import isolation_helper
    (total,) = yield [isolation_helper.rows]
    return {"t": {"total": [total]}}
"""
    assert run(source, files={"isolation_helper.py": compute_digest(HELPER.encode())}) == [4]


def test_package_that_shadows_a_pinned_helper_is_rejected(run, tmp_path):
    (tmp_path / "isolation_helper").mkdir()
    (tmp_path / "isolation_helper" / "__init__.py").write_text(HELPER)
    with pytest.raises(OperatorError, match="does not cover"):
        run(IMPORT, files={"isolation_helper.py": compute_digest(HELPER.encode())})
