"""Descriptions of connection failures for the operator."""

import errno
import socket
import ssl

import pytest

from appliance.cluster.mesh.dialer import describe_connection_error
from appliance.common.errors import RemoteError


def _unknown_issuer_error() -> ssl.SSLCertVerificationError:
    error = ssl.SSLCertVerificationError("certificate verify failed")
    error.verify_message = "unable to get local issuer certificate"
    return error


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connect call failed ('10.0.0.2', 7000)"), "connection refused"),
        (OSError("Multiple exceptions: [Errno 113] Connect call failed, [Errno 101] Connect"), "no route to host"),
        (TimeoutError(), "connection timed out"),
        (socket.gaierror(socket.EAI_NONAME, "Name or service not known"), "the name b.example can't be resolved"),
        (_unknown_issuer_error(), "its certificate was not issued to b "),
        (ssl.SSLError(1, "[SSL: TLSV1_ALERT_UNKNOWN_CA] tlsv1 alert"), "it does not trust the CA"),
        (ssl.SSLError(1, "[SSL: SSLV3_ALERT_CERTIFICATE_REVOKED]"), "it rejects this node's certificate as revoked"),
        (ConnectionResetError(errno.ECONNRESET, "reset"), "the connection broke ([Errno 104] reset); it may be reject"),
        (None, "the connection broke (closed by the peer); it may be reject"),
        (RemoteError("has the cluster name typo"), "it has the cluster name typo"),
    ],
)
def test_each_connection_error_has_specific_description(error: BaseException | None, reason: str) -> None:
    assert describe_connection_error(error, "b", "b.example").text.startswith(reason)
