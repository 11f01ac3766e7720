"""Keeps every certificate of a shared CA that a stored signature may need, including those of retired CAs."""

import base64
import logging
import re
import ssl
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509

from appliance.cluster.pki.certificates import X509_ERRORS
from appliance.system.files import quarantine, read_if_exists, write_atomically

_PEM_BLOCK = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)

_log = logging.getLogger(__name__)


class CertificateArchive:
    """A PEM file that only grows. It is stored beside the evidence.

    Attributes:
        certificates: for each certificate (DER), oldest first, whether it belongs to a CA.

    Raises StateError.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.certificates: dict[bytes, bool] = {}

        blocks = _PEM_BLOCK.findall(read_if_exists(path) or b"")
        for block in blocks:
            try:
                der = base64.b64decode(block)
                self.certificates[der] = _is_ca(der)
            except X509_ERRORS:
                _log.warning("%s has a damaged certificate; old evidence may not verify", path)

        if len(self.certificates) < len(blocks):
            quarantine(path)
            self._write(self.certificates)

    def add(self, certificates: Iterable[bytes]) -> None:
        """Store each certificate (DER) that the archive does not have yet."""
        new_certificates = {der: _is_ca(der) for der in certificates if der not in self.certificates}
        if new_certificates:
            self._write(self.certificates | new_certificates)

    def _write(self, certificates: dict[bytes, bool]) -> None:
        pem = "".join(ssl.DER_cert_to_PEM_cert(der) for der in certificates)
        write_atomically(self._path, pem.encode())
        self.certificates = certificates


def _is_ca(der: bytes) -> bool:
    for extension in x509.load_der_x509_certificate(der).extensions:
        if isinstance(extension.value, x509.BasicConstraints) and extension.value.ca:
            return True
    return False
