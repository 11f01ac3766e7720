"""Reads a node's proxy from its configuration, the environment and the credentials file."""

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


def parse_proxy(url: str) -> Proxy:
    """Parse a proxy's URL, whose scheme is optional. Raises ValueError, which does not quote the URL."""
    try:
        parts = urlsplit(url.strip() if "://" in url else f"http://{url.strip()}")
        host, port = parts.hostname or "", parts.port
    except ValueError:
        raise ValueError(_URL_FORMAT) from None
    if parts.scheme != "http":
        raise ValueError("must begin with http://; SOCKS and TLS to the proxy are not supported")
    has_suffix = parts.path.strip("/") or parts.query or parts.fragment
    if has_suffix or port == 0 or not re.fullmatch(r"[a-z0-9._:-]{1,255}", host):
        raise ValueError(_URL_FORMAT)
    credentials = b"" if parts.username is None else unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return Proxy(host, port or 80, credentials)


def find_proxy_variable(variables: Mapping[str, str]) -> str | None:
    """Return the name of the environment variable that names a proxy. Lower case wins, as in curl."""
    return next((name for name in ("https_proxy", "HTTPS_PROXY") if variables.get(name, "").strip()), None)


def load_proxy(network: Network, variables: Mapping[str, str]) -> Proxy | None:
    """Return the proxy that the settings select, with its credentials. Raises OperatorError."""
    source, url, exceptions = "network.proxy", network.proxy, ""
    if url == PROXY_FROM_ENVIRONMENT:
        source = find_proxy_variable(variables) or ""
        url, exceptions = variables.get(source), variables.get("no_proxy") or variables.get("NO_PROXY", "")
    if url is None:
        return None
    try:
        proxy = replace(parse_proxy(url), exceptions=tuple(exceptions.lower().replace(",", " ").split()))
    except ValueError as error:
        raise ConfigurationError(f"{source}: {error}") from None
    if (path := network.proxy_credentials) is None:
        return proxy
    return replace(proxy, credentials=read_proxy_credentials(path, "network.proxy_credentials"))


def read_proxy_credentials(path: Path, source: str) -> bytes:
    """Return the USER:PASSWORD in the file that the key or option ``source`` names. Raises OperatorError."""
    with contextlib.suppress(PermissionError):  # ``read_secret`` reports it
        if not path.exists():
            if ":" in str(path):  # it may be the password
                raise ConfigurationError(f"{source}: must name a file, which has USER:PASSWORD in it")
            raise ConfigurationError(f"{source}: {path} is missing; write USER:PASSWORD into it")
    lines = read_secret(path).removeprefix(b"\xef\xbb\xbf").strip(b"\r\n").splitlines()
    if len(lines) != 1 or b":" not in lines[0]:
        raise ConfigurationError(f"{source}: {path} must have one line, USER:PASSWORD")
    return lines[0]
