"""The node's certificate, trusted CAs and CRLs, all of which can be replaced at run time."""

import logging
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from appliance.cluster.pki.anchors import find_anchor_error, find_chain
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.trust_store import TrustStore, split_crls
from appliance.cluster.raft.membership import Membership
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.fault_registry import Fault
from appliance.common.ids import Monotonic, NodeName
from appliance.common.log_throttle import Throttle
from appliance.common.problems import faults
from appliance.federation.runtime.executor import Executor
from appliance.node.membership.crl_expiry import find_crl_expiry
from appliance.node.membership.identities import Identities, IdentityFiles
from appliance.protocol.members import MemberRecord
from appliance.protocol.messages import MAX_CRL_BYTES, Revocations
from appliance.system.files import read_if_exists, write_atomically

POLL_INTERVAL_S = 2.0
CRL_BROADCAST_INTERVAL_S = 60.0
CRL_MIN_INTERVAL_S = 5.0
CRL_BROADCAST_BYTES_PER_S = 100.0
"""Bounds the periodic broadcast to each peer, because corporate CRLs are large."""
REVOKED_MESSAGE = "it is revoked, so all other nodes reject this node; request a new one: p2pfl-node pki renew"
EXPIRY_WARNING_INTERVAL_S = 60.0
"""Short, because a CRL may last only hours."""

log = logging.getLogger(__name__)


class Credentials:
    """The identity that the node presents, and the trust store that follows from the committed membership.

    The identity files are polled every two seconds. A valid certificate and key pair replaces the previous one for new
    connections; open connections continue. A mismatched pair, as seen while the files are being copied, is not used.

    Args:
        state: the state directory. ``trust.pem`` has the shared CAs with their latest CRLs, and ``crls.pem`` the
            latest CRLs of the members' anchors.
        on_change: called after each change.
    """

    def __init__(
        self, identities: Identities, state: Path, executor: Executor, *, on_change: Callable[[], None]
    ) -> None:
        self._identities = identities
        self._shared, self._own, file = identities.shared, identities.own, identities.cluster_file
        self._store, self._crl_store = state / "trust.pem", state / "crls.pem"
        self._executor = executor
        self._on_change = on_change
        self._crl_throttle = Throttle(CRL_MIN_INTERVAL_S)
        self._announced_crls: set[Revocations] = set()
        self._next_poll = self._next_broadcast = self._next_warning = Monotonic(float("-inf"))
        self.migration = file.migration if file is not None and identities.is_migrating else None
        """The membership to which this node's operator has agreed to move from the shared CA."""
        self._records = {} if file is None else file.latest.anchored_records
        self._former_records: dict[NodeName, MemberRecord] = {}
        self._is_anchored = self._shared is None
        self._shared_trust = TrustStore((), ()) if self._shared is None else self._read_shared_trust(self._shared)
        self._anchor_crls = split_crls(read_if_exists(self._crl_store) or b"")
        self._activate(self._build_trust())
        self._report_if_revoked()

    @property
    def shared_identity(self) -> NodeIdentity | None:
        """This node's identity under the shared CA, if it has one."""
        return None if self._shared is None else self._shared.identity

    def tick(self, now: Monotonic) -> bool:
        """Poll the identity files and warn of certificates that expire soon.

        Return whether the CRLs are due to be broadcast again, for peers that were down.
        """
        if now >= self._next_poll:
            self._next_poll = Monotonic(now + POLL_INTERVAL_S)
            for files in filter(None, (self._shared if self.trust.authorities else None, self._own)):
                self._poll(files)
        if now >= self._next_warning:
            self._next_warning = Monotonic(now + EXPIRY_WARNING_INTERVAL_S)
            self._check_expiry()
        if now < self._next_broadcast or not (messages := self.revocations()):
            return False
        duration_s = sum(len(message.content) for message in messages) / CRL_BROADCAST_BYTES_PER_S
        self._next_broadcast = Monotonic(now + max(CRL_BROADCAST_INTERVAL_S, duration_s))
        return True

    def set_membership(self, committed: Membership) -> None:
        """Trust the anchors of a committed membership. A member that it removes stays known until the next change."""
        records = committed.anchored_records
        if not records or (records == self._records and self._is_anchored):
            return
        previous = self._records if self._is_anchored else {}
        self._former_records = {
            name: record
            for name, record in previous.items()
            if name not in records and not find_anchor_error({**records, name: record})
        }
        self._records, self._is_anchored = records, True
        trust = self._build_trust()
        if trust != self.trust:
            self._activate(trust)
            self._check_expiry()
            self._on_change()

    def find_record_fault(self, committed: Membership) -> Fault | None:
        """Return the fault if this node's keys do not fit the committed membership."""
        identities, record = self._identities, committed.anchored_records.get(self.identity.node)
        if record is None or record.anchor is None:
            is_shared = bool(committed.names) and not committed.is_anchored and self._shared is None
            reason = identities.shared_error or "node.toml has no [identity]"
            return Fault(faults.NO_SHARED_IDENTITY, reason=reason) if is_shared else None
        if self._own is None or identities.consensus_keys is None:
            return Fault(faults.NO_CLUSTER_FILE)
        if not find_chain(record.anchor, x509.load_der_x509_certificate(self._own.identity.certificate_der)):
            return Fault(faults.NEW_INTERMEDIATE if self.has_new_intermediate(record) else faults.OTHER_ANCHOR)
        if any(len(crl.der) > MAX_CRL_BYTES for crl in self._own.identity.trust.all_crls):
            return Fault(faults.CRL_TOO_LARGE, limit=MAX_CRL_BYTES)
        return Fault(faults.NO_CONSENSUS_KEY) if identities.consensus_keys.find(record.consensus_key) is None else None

    def has_new_intermediate(self, record: MemberRecord) -> bool:
        """Return whether this member's record has the root and the subject of its certificate, but not the issuer."""
        own, pinned = self.identity.anchor, record.anchor
        if own is None or pinned is None or not own.has_same_root(pinned):
            return False
        is_listed = {*own.intermediates} <= {*pinned.intermediates}
        return not is_listed and not find_chain(pinned, x509.load_der_x509_certificate(self.identity.certificate_der))

    def install_crl(self, content: bytes, received_at: Monotonic | None = None) -> bool:
        """Install a CRL from an operator or, with ``received_at``, from a peer. Return whether it was installed.

        Every member can issue CRLs, and each costs new TLS contexts. Peers' CRLs are therefore limited per CA; one that
        is skipped arrives again with a periodic broadcast.

        Raises:
            RemoteError: no trusted CA signed it, or it is too large to send to the peers.
            StateError: it can't be written to disk. It then still counts as new when a peer resends it.
        """
        if any(content == crl.der for crl in self.trust.all_crls):
            return False
        updated = self.trust.with_crl(content)
        if updated == self.trust:
            return False
        if any(len(crl.der) > MAX_CRL_BYTES for crl in updated.all_crls if crl not in self.trust.all_crls):
            raise RemoteError(f"revocation list: is larger than {MAX_CRL_BYTES} bytes, the limit")
        for ca in (ca for ca, crl in updated.anchor_crls.items() if crl != self.trust.anchor_crls.get(ca)):
            if received_at is not None and not self._crl_throttle.allows(ca.subject, received_at):
                return False
            crls = [crl.pem for crl in updated.anchor_crls.values()]
            write_atomically(self._crl_store, b"".join(crls))
            self._anchor_crls = crls
        self._activate(updated)
        self._shared_trust = self._shared_trust.merged(updated)
        self._report_if_revoked()
        revoked = sum(len(crl.serials) for crl in updated.all_crls)
        log.info("installed a newer revocation list: %d certificates are revoked", revoked)
        self._check_expiry()
        self._on_change()
        return True

    def revocations(self) -> list[Revocations]:
        """Return the non-empty CRLs, as messages for the peers."""
        return [Revocations(crl.der) for crl in self.trust.all_crls if crl.serials and len(crl.der) <= MAX_CRL_BYTES]

    def drain_new_revocations(self) -> list[Revocations]:
        """Return the ``revocations`` that have appeared since the last call."""
        previous, self._announced_crls = self._announced_crls, set(current := self.revocations())
        return [message for message in current if message not in previous]

    def _read_shared_trust(self, shared: IdentityFiles) -> TrustStore:
        if not self._store.exists():
            return shared.identity.trust
        try:
            return shared.identity.trust.merged(TrustStore.read(self._store))
        except OperatorError:
            raise OperatorError(f"{self._store}: is corrupt; remove it, peers will resend the CRLs") from None

    def _build_trust(self) -> TrustStore:
        """Before a migration is committed, the cluster file's anchors count too: other members may be using them."""
        anchors = {name: each.anchor for name, each in {**self._former_records, **self._records}.items() if each.anchor}
        names = frozenset(name for name, record in self._records.items() if record.accepts_shared_ca)
        shared = self._shared_trust if names or not self._is_anchored else TrustStore((), ())
        trust = replace(shared, anchors=anchors, shared_names=names if self._is_anchored else None)
        own_crls = [] if self._own is None else [crl.der for crl in self._own.identity.trust.all_crls]
        return trust.with_crls([*self._anchor_crls, *own_crls])

    def _activate(self, trust: TrustStore) -> None:
        """Switch to a trust store and the identity that goes with it, or to neither if it can't be written to disk."""
        files = self._own if self._own is not None and self._is_anchored else self._shared
        assert files is not None  # noqa: S101 - a node has an identity, and is anchored without a shared one
        files.identity.use_trust_store(trust, self._store)
        self.identity, self.trust = files.identity, trust

    def _report_if_revoked(self) -> None:
        if self.trust.is_revoked(x509.load_der_x509_certificate(self.identity.certificate_der)):
            self._executor.report_fault("certificate", OperatorError(REVOKED_MESSAGE))

    def _poll(self, files: IdentityFiles) -> None:
        previous = files.identity, self._shared_trust
        try:
            if (identity := files.poll()) is None:
                return
            files.identity = identity
            if files is self._shared:
                self._shared_trust = identity.trust.merged(self._shared_trust)
            self._activate(self._build_trust())
        except StateError as error:  # retried at the next poll
            files.identity, self._shared_trust = previous
            self._executor.report_fault("state", error)
            return
        except OperatorError as error:
            self._executor.report_fault("certificate", error)
            return
        files.accept()
        self._executor.clear_fault("certificate")
        log.info("certificate renewed: valid until %s", f"{identity.expires_at:%Y-%m-%d}")
        self._report_if_revoked()
        self._check_expiry()
        self._on_change()

    def _check_expiry(self) -> None:
        if warning := find_crl_expiry(self.trust, self.identity.node, datetime.now(UTC)):
            self._executor.faults.report(warning)
        else:
            self._executor.clear_fault("revocation list")
        for owner, path, days, warning_period in self.identity.days_until_expiry():
            if days < warning_period:
                self._executor.faults.report(Fault(faults.FILE_EXPIRES, owner=owner, path=path, days=f"{days:.0f}"))
            else:
                self._executor.clear_fault(f"{owner} certificate")
