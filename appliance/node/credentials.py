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

LOOK_EVERY_S = 2.0
SAY_EVERY_S = 60.0
REVOKED = "it is revoked, so all other nodes reject this node; request a new one: p2pfl-node pki renew"
WARN_DAYS = 30.0
WARN_EVERY_S = 86_400.0

log = logging.getLogger(__name__)

_Seen = tuple[tuple[int, int, int], ...]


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
        errands: Executor,
        *,
        changed: Callable[[], None],
    ) -> None:
        self._files = files
        self._store = store
        self._errands = errands
        self._changed = changed
        self._taken = self._fingerprint()
        self._refused: _Seen = ()
        self._before = self._taken
        self._next_look = self._next_say = self._next_warning = Monotonic(float("-inf"))
        self._use(identity, self._with_known_lists(identity.trust))
        self._say_if_revoked()

    def tick(self, now: Monotonic) -> bool:
        """Poll the identity files and warn of certificates that expire soon.

        Return whether the CRLs are due to be broadcast again, for peers that were down.
        """
        if now >= self._next_look:
            self._next_look = Monotonic(now + LOOK_EVERY_S)
            self._look()
        if now >= self._next_warning:
            self._next_warning = Monotonic(now + WARN_EVERY_S)
            self._warn()
        if now < self._next_say or not self.trust.revoked:
            return False
        self._next_say = Monotonic(now + SAY_EVERY_S)
        return True

    def take_list(self, content: bytes) -> bool:
        """Install a CRL from a peer or an operator; return whether it is newer than the known one.

        Raises:
            RemoteError: no trusted CA signed it.
            StateError: it can't be written to disk.
        """
        found = self.trust.newer(content)
        if found == self.trust:
            return False
        self._use(self.identity, found)
        self._say_if_revoked()
        log.info("installed a newer revocation list: %d certificates are revoked", len(found.revoked))
        self._changed()
        return True

    def _with_known_lists(self, trust: TrustStore) -> TrustStore:
        if not self._store.exists():
            return trust
        try:
            return trust.merged(TrustStore.read(self._store))
        except OperatorError:
            raise OperatorError(f"{self._store}: is corrupt; remove it, peers will resend the CRLs") from None

    def revocations(self) -> list[Revocations]:
        """Return the non-empty CRLs, as messages for the peers."""
        return [Revocations(each.der) for each in self.trust.lists if each.serials]

    def _use(self, identity: NodeIdentity, trust: TrustStore) -> None:
        """Activate both or neither. A CRL that can't be stored stays unknown, so it is accepted when it is resent."""
        identity.rely_on(trust, self._store)
        self.identity, self.trust = identity, trust

    def _say_if_revoked(self) -> None:
        if self.identity.serial in self.trust.revoked:
            self._errands.failed("certificate", OperatorError(REVOKED))

    # --- files -------------------------------------------------------------------------------------------------------

    def _look(self) -> None:
        """Reload changed files once two consecutive polls find them identical."""
        seen = self._fingerprint()
        stands_still, self._before = seen == self._before, seen
        if not stands_still or seen == (self._refused or self._taken):
            return
        try:
            identity = NodeIdentity.load(self._files, self.identity.node)
            self._use(identity, identity.trust.merged(self.trust))
        except StateError as error:  # retried at the next poll
            self._errands.failed("state", error)
            return
        except OperatorError as error:
            self._refused = seen
            self._errands.failed("certificate", error)
            return
        self._taken, self._refused = seen, ()
        self._errands.mended("certificate")
        log.info("certificate renewed: valid until %s", f"{identity.expires_at:%Y-%m-%d}")
        self._say_if_revoked()
        self._warn()
        self._changed()

    def _fingerprint(self) -> _Seen:
        files = (self._files.ca, self._files.certificate, self._files.private_key)
        return tuple(_stat(path) for path in files)

    def _warn(self) -> None:
        for whose, path, days in self.identity.days_left():
            if days < WARN_DAYS:
                self._errands.failed(
                    f"{whose} certificate",
                    OperatorError(f"{path} expires in {days:.0f} days; see p2pfl-node pki renew --help"),
                )
            else:
                self._errands.mended(f"{whose} certificate")


def _stat(path: Path) -> tuple[int, int, int]:
    try:
        found = os.stat(path)
    except OSError:
        return (0, 0, 0)
    return found.st_ino, found.st_size, found.st_mtime_ns
