"""Where pip looks for packages. Of the site's settings of pip, only those about that reach it."""

import configparser
import os
import re
from pathlib import Path
from urllib.parse import urlsplit

from appliance.common.errors import OperatorError

_CONNECTION_KEYS = ("cert", "client-cert", "trusted-host", "proxy", "timeout", "default-timeout", "retries")
_SOURCE_KEYS = ("index-url", "extra-index-url", "find-links", "no-index")
_NETWORK_VARIABLE = re.compile(r"(?i)(https?|all|no)_proxy|SSL_CERT_(FILE|DIR)|REQUESTS_CA_BUNDLE")


def index_variables(index_url: str) -> dict[str, str]:
    """Return pip's variables for an index; "" stands for the site's own. They may hold a password.

    This process reads the settings, because pip's user may not. Raises OperatorError.
    """
    if "@" in urlsplit(index_url).netloc:
        raise OperatorError(
            "--index-url: all users can see a command's arguments", remedy="put a password into pip.conf"
        )

    keys: tuple[str, ...] = _CONNECTION_KEYS
    if not index_url:
        keys += _SOURCE_KEYS
    settings = _read_settings()
    variables = {name: value for name, value in os.environ.items() if _NETWORK_VARIABLE.fullmatch(name)}
    for key in keys:
        name = "PIP_" + key.upper().replace("-", "_")
        if value := os.environ.get(name) or settings.get(key):
            variables[name] = value

    if index_url:
        variables["PIP_INDEX_URL"] = index_url
    return variables


def _read_settings() -> dict[str, str]:
    """Return what pip's configuration files set for ``pip install``."""
    parser = configparser.RawConfigParser()
    parser.optionxform = lambda optionstr: optionstr.lower().replace("_", "-")  # type: ignore[method-assign]  # its documented use
    for file in _configuration_files():
        try:
            parser.read(file)
        except (configparser.Error, UnicodeDecodeError):  # its message may quote a password
            raise OperatorError(f"{file} is not a valid configuration of pip") from None

    settings: dict[str, str] = {}
    for section in filter(parser.has_section, ("global", "install")):
        settings.update(parser.items(section))
    return settings


def _configuration_files() -> list[Path]:
    """Return the files in pip's order, in which later ones take precedence."""
    chosen = os.environ.get("PIP_CONFIG_FILE")
    if chosen == os.devnull:
        return []

    files = [Path("/etc/xdg/pip/pip.conf"), Path("/etc/pip.conf")]
    if chosen:
        return [*files, Path(chosen)]
    user_directory = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return [*files, Path.home() / ".pip/pip.conf", Path(user_directory, "pip/pip.conf")]
