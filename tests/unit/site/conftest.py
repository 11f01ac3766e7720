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


@pytest.fixture
def notices(monkeypatch):
    """The keys of the notices that ``federate`` has sent."""
    from appliance.site.pytorch.notices import Notices  # noqa: PLC0415 - only these tests need it

    keys = set()
    send = Notices.send

    def record(self, *arguments):
        keys.update(self._texts)
        send(self, *arguments)

    monkeypatch.setattr(Notices, "send", record)
    return keys
