"""Reads a node's proxy from its configuration, the environment and the credentials file."""

import codecs
import contextlib
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit

from appliance.cluster.mesh.proxy import Proxy
from appliance.common.errors import ConfigurationError
from appliance.protocol.settings import PROXY_FROM_ENVIRONMENT, Network
from appliance.system.secret_files import read_secret

_URL_FORMAT = "must be http://HOST:PORT, or http://USER:PASSWORD@HOST:PORT with special characters percent-encoded"
_HOST = re.compile(r"[a-z0-9._:-]{1,255}")
_DEFAULT_PORT = 80


def parse_proxy(url: str) -> Proxy:
    """Parse a proxy's URL, whose scheme is optional. Raises ValueError, which does not quote the URL."""
    full_url = url.strip()
    if "://" not in full_url:
        full_url = f"http://{full_url}"
    try:
        parts = urlsplit(full_url)
        host = parts.hostname or ""
        port = parts.port
    except ValueError:
        raise ValueError(_URL_FORMAT) from None

    if parts.scheme != "http":
        raise ValueError("must begin with http://; SOCKS and TLS to the proxy are not supported")
    if parts.path.strip("/") or parts.query or parts.fragment:
        raise ValueError(_URL_FORMAT)
    if port == 0 or not _HOST.fullmatch(host):
        raise ValueError(_URL_FORMAT)

    credentials = b""
    if parts.username is not None:
        password = parts.password or ""
        credentials = unquote_to_bytes(f"{parts.username}:{password}")
    return Proxy(host=host, port=port or _DEFAULT_PORT, credentials=credentials)


def find_proxy_variable(variables: Mapping[str, str]) -> str | None:
    """Return the name of the environment variable that names a proxy, or None. Lower case wins, as in curl."""
    for name in ("https_proxy", "HTTPS_PROXY"):
        if variables.get(name, "").strip():
            return name
    return None


def load_proxy(network: Network, variables: Mapping[str, str]) -> Proxy | None:
    """Return the proxy that the settings select, with its credentials; None for no proxy. Raises OperatorError."""
    source = "network.proxy"
    url = network.proxy
    exceptions = ""
    if url == PROXY_FROM_ENVIRONMENT:
        source = find_proxy_variable(variables) or ""
        url = variables.get(source)
        exceptions = variables.get("no_proxy") or variables.get("NO_PROXY", "")
    if url is None:
        return None

    try:
        proxy = parse_proxy(url)
    except ValueError as error:
        raise ConfigurationError(f"{source}: {error}") from None
    space_separated = exceptions.lower().replace(",", " ")
    proxy = replace(proxy, exceptions=tuple(space_separated.split()))

    if network.proxy_credentials is None:
        return proxy
    credentials = read_proxy_credentials(network.proxy_credentials, source="network.proxy_credentials")
    return replace(proxy, credentials=credentials)


def read_proxy_credentials(path: Path, source: str) -> bytes:
    """Return the USER:PASSWORD in the file that the key or option ``source`` names. Raises OperatorError."""
    with contextlib.suppress(PermissionError):  # ``read_secret`` reports it
        if not path.exists():
            if ":" in str(path):  # it may be the password
                raise ConfigurationError(f"{source}: must name a file, which has USER:PASSWORD in it")
            raise ConfigurationError(f"{source}: {path} is missing", remedy="write USER:PASSWORD into it")

    content = read_secret(path).removeprefix(codecs.BOM_UTF8)
    lines = content.strip(b"\r\n").splitlines()
    if len(lines) != 1 or b":" not in lines[0]:
        raise ConfigurationError(f"{source}: {path} must have one line, USER:PASSWORD")
    return lines[0]
