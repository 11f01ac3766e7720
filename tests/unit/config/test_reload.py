"""Configuration reload: reloadable keys are applied, and other changed keys are reported as needing a restart."""

from pathlib import Path

import msgspec

from appliance.config.config import Config, load
from appliance.config.reload import RELOADABLE_KEYS, merge_reloadable
from appliance.protocol.settings import Machine
from tests.unit.config.config_helpers import MINIMAL_CONFIG


def _config(folder: Path, extra: str = "", base: str = MINIMAL_CONFIG) -> Config:
    file = folder / "node.toml"
    file.write_text(base + extra)
    return load(file)


def test_reload_of_unchanged_file_changes_nothing(tmp_path: Path) -> None:
    config = _config(tmp_path)
    result = merge_reloadable(config, _config(tmp_path))
    assert (result.config, result.applied, result.needs_restart) == (config, [], [])


def test_reload_applies_reloadable_keys_and_lists_keys_needing_restart(tmp_path: Path) -> None:
    old = _config(tmp_path)
    extra = """
[trainer]
hours = ["22:00-06:00", "Sat 00:00-24:00"]
threads = 2
[logging]
level = "debug"
[consensus]
period_s = 100.0
[data.digits]
[studies]
accept = "all"
"""
    result = merge_reloadable(old, _config(tmp_path, extra, MINIMAL_CONFIG.replace("10.0.0.1", "10.0.0.9")))
    assert result.applied == [
        "data.digits: added",
        "trainer.hours: none -> 22:00-06:00, Sat 00:00-24:00",
        "logging.level: info -> debug",
    ]
    pending = ["consensus.period_s", "studies.accept", "trainer.threads"]
    assert result.needs_restart == ["cluster.members", *pending]
    assert result.config.trainer == Machine(hours=("22:00-06:00", "Sat 00:00-24:00"))
    assert (result.config.cluster, result.config.consensus) == (old.cluster, old.consensus)
    # Pending keys are reported on every reload until the node restarts.
    assert merge_reloadable(result.config, _config(tmp_path, extra)).needs_restart == pending


def test_every_reloadable_key_exists_in_config(tmp_path: Path) -> None:
    config = _config(tmp_path)
    for section, keys in RELOADABLE_KEYS.items():
        assert keys <= {field.name for field in msgspec.structs.fields(getattr(config, section))}
