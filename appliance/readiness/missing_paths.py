"""Finds the interpreters and the directory of code that a site has configured, but does not have."""

import os
from collections.abc import Iterator
from pathlib import Path

from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config
from appliance.trainer_jobs.site_python import trainer_python


def find_missing_paths(config: Config) -> Iterator[str]:
    """Yield a warning for each. They are no errors: the node starts, and a study may need none of them."""
    paths: dict[str, Path | str | None] = {"P2PFL_PYTHON": trainer_python(config)}
    paths["trainer.python"] = config.trainer.python
    for name, data in config.data.items():
        paths[f"data.{name}.python"] = data.python or None
    paths["studies.code"] = config.studies.code

    for key, path in paths.items():
        if path and _is_missing(path):
            yield escape_unprintable(f"{key}: {path} does not exist; correct the path, or create it")


def _is_missing(path: Path | str) -> bool:
    try:
        os.stat(path)
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return True
    except OSError:  # the trainer may have permissions that this user lacks
        return False
    return False
