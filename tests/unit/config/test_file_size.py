"""A huge file is not read as TOML."""

import pytest

from appliance.common.errors import ConfigurationError
from appliance.config import toml


def test_file_beyond_the_limit_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(toml, "MAX_FILE_BYTES", 10)
    path = tmp_path / "study.toml"
    path.write_bytes(b"\xef\xbb\xbfa = 1\r\n")
    assert toml.read_config_text(path) == "a = 1\n"

    path.write_text("a = 1234567")
    with pytest.raises(ConfigurationError):
        toml.read_config_text(path)
