import pytest

from appliance.site import order_source


@pytest.fixture
def script_directory(monkeypatch, tmp_path):
    """The working directory of a script that runs in this process, and soon notices the end of its study."""
    monkeypatch.setattr(order_source, "POLL_TIMEOUT_S", 0.01)
    directory = tmp_path / "script"
    directory.mkdir()
    monkeypatch.chdir(directory)
    return directory
