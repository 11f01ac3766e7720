"""What ``test_proxy.py`` shares with other tests."""

import socket


def resolve_with(monkeypatch, hosts):
    """Resolve only the names in ``hosts``, and return the list of the names that are looked up."""
    real, asked = socket.getaddrinfo, []

    def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002 - the real signature
        if flags & socket.AI_NUMERICHOST or host[0].isdigit():
            return real(host, port, family, type, proto, flags)
        asked.append(host)
        if host not in hosts:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [each for address in hosts[host] for each in real(address, port, family, type, proto)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return asked
