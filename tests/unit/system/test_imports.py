import gc
import sys
import weakref

import pytest

from appliance.system.imports import import_and_freeze


class Cycle:
    def __init__(self):
        self.itself = self


def test_module_is_imported_without_collection_and_then_frozen(tmp_path, monkeypatch):
    (tmp_path / "large_module.py").write_text("import gc\nstates = [gc.isenabled()]\n")
    monkeypatch.syspath_prepend(tmp_path)
    module = import_and_freeze("large_module")
    del sys.modules["large_module"]

    assert module.states == [False]
    assert id(module.states) not in map(id, gc.get_objects())
    assert gc.isenabled()


def test_collection_resumes_after_a_failed_import():
    with pytest.raises(ModuleNotFoundError):
        import_and_freeze("missing_module")
    assert gc.isenabled()


def test_repeated_import_freezes_nothing():
    reference = weakref.ref(Cycle())
    import_and_freeze("sys")
    gc.collect()
    assert reference() is None
