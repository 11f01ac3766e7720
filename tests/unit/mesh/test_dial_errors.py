"""An operator reads why a peer is not reached."""

import errno
import socket
import ssl

import pytest

from appliance.common.errors import RemoteError
from appliance.mesh.dialer import describe_connection_error


def _foreign() -> ssl.SSLCertVerificationError:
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
        (_foreign(), "its certificate is not that of b, issued by this cluster's authority"),
        (ssl.SSLError(1, "[SSL: TLSV1_ALERT_UNKNOWN_CA] tlsv1 alert"), "it does not know the authority"),
        (ssl.SSLError(1, "[SSL: SSLV3_ALERT_CERTIFICATE_REVOKED]"), "it refuses this node's certificate, which is rev"),
        (ConnectionResetError(errno.ECONNRESET, "reset"), "the connection broke ([Errno 104] reset); it may refuse"),
        (None, "the connection broke (it hung up); it may refuse"),
        (RemoteError("takes the cluster's name for typo"), "it takes the cluster's name for typo"),
    ],
)
def test_each_cause_has_its_words(error: BaseException | None, reason: str) -> None:
    assert describe_connection_error(error, "b", "b.example").startswith(reason)
