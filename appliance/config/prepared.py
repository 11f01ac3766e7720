"""Where ``study prepare`` keeps a site's environments and pinned files."""

from pathlib import Path

from appliance.config.config import INSTALLED_STATE_DIR, Config

INSTALLED_PREPARED_DIR = Path("/var/lib/p2pfl-prepared")
"""Root owns it, and everybody can read it, so neither the node nor the trainer can change the code in it."""


def prepared_directory(config: Config) -> Path:
    """Return the directory that holds ``environments`` and ``weights``. It may not exist."""
    if config.state == INSTALLED_STATE_DIR:
        return INSTALLED_PREPARED_DIR
    return config.state / "prepared"
