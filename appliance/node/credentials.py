"""The node's certificate, trusted CAs and CRLs, all of which can be replaced at run time."""

import logging
import os
from collections.abc import Callable
from pathlib import Path

from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import Monotonic
from appliance.common.settings import Identity
from appliance.node.executor import Executor
from appliance.pki.identity import NodeIdentity
from appliance.pki.trust_store import TrustStore
from appliance.protocol.messages import Revocations

POLL_INTERVAL_S = 2.0
CRL_BROADCAST_INTERVAL_S = 60.0
REVOKED_MESSAGE = "it is revoked, so all other nodes reject this node; request a new one: p2pfl-node pki renew"
EXPIRY_WARNING_DAYS = 30.0
EXPIRY_WARNING_INTERVAL_S = 86_400.0

log = logging.getLogger(__name__)

_Fingerprint = tuple[tuple[int, int, int], ...]


class Credentials:
    """The node's identity and the latest CRL of each CA.

    The identity files are polled every two seconds. A valid certificate and key pair replaces the previous one for new
    connections; open connections continue. A mismatched pair, as seen while the files are being copied, is not used.

    Args:
        identity: the identity that was loaded from the files at startup.
        store: the file that holds the latest CRLs together with the CA certificates, as TLS reads them.
        on_change: called after each change.
    """

    def __init__(
        self,
        files: Identity,
        identity: NodeIdentity,
        store: Path,
        executor: Executor,
        *,
        on_change: Callable[[], None],
    ) -> None:
        self._files = files
        self._store = store
        self._executor = executor
        self._on_change = on_change
        self._loaded_fingerprint = self._fingerprint()
        self._rejected_fingerprint: _Fingerprint = ()
        self._previous_fingerprint = self._loaded_fingerprint
        self._next_poll = self._next_broadcast = self._next_warning = Monotonic(float("-inf"))
        self._activate(identity, self._with_stored_crls(identity.trust))
        self._report_if_revoked()

    def tick(self, now: Monotonic) -> bool:
        """Poll the identity files and warn of certificates that expire soon.

        Return whether the CRLs are due to be broadcast again, for peers that were down.
        """
        if now >= self._next_poll:
            self._next_poll = Monotonic(now + POLL_INTERVAL_S)
            self._poll_files()
        if now >= self._next_warning:
            self._next_warning = Monotonic(now + EXPIRY_WARNING_INTERVAL_S)
            self._check_expiry()
        if now < self._next_broadcast or not self.trust.revoked:
            return False
        self._next_broadcast = Monotonic(now + CRL_BROADCAST_INTERVAL_S)
        return True

    def install_crl(self, content: bytes) -> bool:
        """Install a CRL from a peer or an operator; return whether it is newer than the known one.

        Raises:
            RemoteError: no trusted CA signed it.
            StateError: it can't be written to disk.
        """
        updated = self.trust.with_crl(content)
        if updated == self.trust:
            return False
        self._activate(self.identity, updated)
        self._report_if_revoked()
        log.info("installed a newer revocation list: %d certificates are revoked", len(updated.revoked))
        self._on_change()
        return True

    def _with_stored_crls(self, trust: TrustStore) -> TrustStore:
        if not self._store.exists():
            return trust
        try:
            return trust.merged(TrustStore.read(self._store))
        except OperatorError:
            raise OperatorError(f"{self._store}: is corrupt; remove it, peers will resend the CRLs") from None

    def revocations(self) -> list[Revocations]:
        """Return the non-empty CRLs, as messages for the peers."""
        return [Revocations(crl.der) for crl in self.trust.crls if crl.serials]

    def _activate(self, identity: NodeIdentity, trust: TrustStore) -> None:
        """Switch to a new identity and trust store, or to neither if the trust store can't be written to disk.

        A CRL that could not be stored thus still counts as new when a peer resends it.
        """
        identity.use_trust_store(trust, self._store)
        self.identity, self.trust = identity, trust

    def _report_if_revoked(self) -> None:
        if self.identity.serial in self.trust.revoked:
            self._executor.report_fault("certificate", OperatorError(REVOKED_MESSAGE))

    # --- files -------------------------------------------------------------------------------------------------------

    def _poll_files(self) -> None:
        """Reload changed files once two consecutive polls find them identical."""
        fingerprint = self._fingerprint()
        is_stable, self._previous_fingerprint = fingerprint == self._previous_fingerprint, fingerprint
        if not is_stable or fingerprint == (self._rejected_fingerprint or self._loaded_fingerprint):
            return
        try:
            identity = NodeIdentity.load(self._files, self.identity.node)
            self._activate(identity, identity.trust.merged(self.trust))
        except StateError as error:  # retried at the next poll
            self._executor.report_fault("state", error)
            return
        except OperatorError as error:
            self._rejected_fingerprint = fingerprint
            self._executor.report_fault("certificate", error)
            return
        self._loaded_fingerprint, self._rejected_fingerprint = fingerprint, ()
        self._executor.clear_fault("certificate")
        log.info("certificate renewed: valid until %s", f"{identity.expires_at:%Y-%m-%d}")
        self._report_if_revoked()
        self._check_expiry()
        self._on_change()

    def _fingerprint(self) -> _Fingerprint:
        files = (self._files.ca, self._files.certificate, self._files.private_key)
        return tuple(_stat(path) for path in files)

    def _check_expiry(self) -> None:
        for owner, path, days in self.identity.days_until_expiry():
            if days < EXPIRY_WARNING_DAYS:
                self._executor.report_fault(
                    f"{owner} certificate",
                    OperatorError(f"{path} expires in {days:.0f} days; see p2pfl-node pki renew --help"),
                )
            else:
                self._executor.clear_fault(f"{owner} certificate")


def _stat(path: Path) -> tuple[int, int, int]:
    try:
        stat = os.stat(path)
    except OSError:
        return (0, 0, 0)
    return stat.st_ino, stat.st_size, stat.st_mtime_ns
