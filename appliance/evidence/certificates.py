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
    """A PEM file that only grows. It is separate from the evidence, whose format release 0.2 must be able to read.

    Attributes:
        certificates: whether each certificate (DER) is that of a CA, oldest first.

    Raises StateError.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.certificates: dict[bytes, bool] = {}
        blocks = _PEM_BLOCK.findall(read_if_exists(path) or b"")
        for block in blocks:
            try:
                self.certificates |= _classify([base64.b64decode(block)])
            except X509_ERRORS:
                _log.warning("%s has a damaged certificate; old evidence may not verify", path)
        if len(self.certificates) < len(blocks):
            quarantine(path)
            self._write(self.certificates)

    def add(self, certificates: Iterable[bytes]) -> None:
        """Store those of these certificates that are new."""
        if new := _classify(each for each in certificates if each not in self.certificates):
            self._write(self.certificates | new)

    def _write(self, certificates: dict[bytes, bool]) -> None:
        write_atomically(self._path, "".join(map(ssl.DER_cert_to_PEM_cert, certificates)).encode())
        self.certificates = certificates


def _classify(certificates: Iterable[bytes]) -> dict[bytes, bool]:
    values = {der: [each.value for each in x509.load_der_x509_certificate(der).extensions] for der in certificates}
    return {der: any(isinstance(v, x509.BasicConstraints) and v.ca for v in each) for der, each in values.items()}
