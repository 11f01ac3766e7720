"""The node's certificate, trusted CAs and CRLs, all of which can be replaced at run time."""

import logging
import math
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
        self._shared_files = identities.shared
        self._own_files = identities.own
        self._trust_path = state / "trust.pem"
        self._crl_path = state / "crls.pem"
        self._executor = executor
        self._on_change = on_change

        self._crl_throttle = Throttle(CRL_MIN_INTERVAL_S)
        self._announced_crls: set[Revocations] = set()
        self._next_poll = Monotonic(-math.inf)
        self._next_broadcast = Monotonic(-math.inf)
        self._next_warning = Monotonic(-math.inf)

        file = identities.cluster_file
        self.migration: Membership | None = None
        """The membership to which this node's operator has agreed to move from the shared CA."""
        if file is not None and identities.is_migrating:
            self.migration = file.migration
        self._records = {} if file is None else file.latest.anchored_records
        self._former_records: dict[NodeName, MemberRecord] = {}
        self._is_anchored = self._shared_files is None

        if self._shared_files is None:
            self._shared_trust = TrustStore(authorities=(), crls=())
        else:
            self._shared_trust = self._read_shared_trust(self._shared_files)
        self._anchor_crls = split_crls(read_if_exists(self._crl_path) or b"")
        self._activate(self._build_trust())
        self._report_if_revoked()

    @property
    def shared_identity(self) -> NodeIdentity | None:
        """This node's identity under the shared CA, if it has one."""
        return None if self._shared_files is None else self._shared_files.identity

    def tick(self, now: Monotonic) -> bool:
        """Poll the identity files and warn of certificates that expire soon.

        Return whether the CRLs are due to be broadcast again, for peers that were down.
        """
        if now >= self._next_poll:
            self._next_poll = Monotonic(now + POLL_INTERVAL_S)
            if self._shared_files is not None and self.trust.authorities:
                self._reload_if_changed(self._shared_files)
            if self._own_files is not None:
                self._reload_if_changed(self._own_files)

        if now >= self._next_warning:
            self._next_warning = Monotonic(now + EXPIRY_WARNING_INTERVAL_S)
            self._check_expiry()

        if now < self._next_broadcast:
            return False
        messages = self.revocations()
        if not messages:
            return False

        total_bytes = sum(len(message.content) for message in messages)
        duration_s = total_bytes / CRL_BROADCAST_BYTES_PER_S
        self._next_broadcast = Monotonic(now + max(CRL_BROADCAST_INTERVAL_S, duration_s))
        return True

    def set_membership(self, committed: Membership) -> None:
        """Trust the anchors of a committed membership. A member that it removes stays known until the next change."""
        records = committed.anchored_records
        is_unchanged = self._is_anchored and records == self._records
        if not records or is_unchanged:
            return

        former_records = {}
        if self._is_anchored:
            removed = {name: record for name, record in self._records.items() if name not in records}
            for name, record in removed.items():
                conflict = find_anchor_error({**records, name: record})
                if not conflict:
                    former_records[name] = record
        self._former_records = former_records
        self._records = records
        self._is_anchored = True

        trust = self._build_trust()
        if trust != self.trust:
            self._activate(trust)
            self._check_expiry()
            self._on_change()

    def find_record_fault(self, committed: Membership) -> Fault | None:
        """Return the fault if this node's keys do not fit the committed membership."""
        identities = self._identities
        record = committed.anchored_records.get(self.identity.node)
        if record is None or record.anchor is None:
            has_shared_ca = bool(committed.names) and not committed.is_anchored
            if has_shared_ca and self._shared_files is None:
                reason = identities.shared_error or "node.toml has no [identity]"
                return Fault(faults.NO_SHARED_IDENTITY, reason=reason)
            return None

        if self._own_files is None or identities.consensus_keys is None:
            return Fault(faults.NO_CLUSTER_FILE)

        certificate = x509.load_der_x509_certificate(self._own_files.identity.certificate_der)
        if not find_chain(record.anchor, certificate):
            if self.has_new_intermediate(record):
                return Fault(faults.NEW_INTERMEDIATE)
            return Fault(faults.OTHER_ANCHOR)

        if any(len(crl.der) > MAX_CRL_BYTES for crl in self._own_files.identity.trust.all_crls):
            return Fault(faults.CRL_TOO_LARGE, limit=MAX_CRL_BYTES)
        if identities.consensus_keys.find(record.consensus_key) is None:
            return Fault(faults.NO_CONSENSUS_KEY)
        return None

    def has_new_intermediate(self, record: MemberRecord) -> bool:
        """Return whether this node's certificate has the record's root and subject, but an unlisted issuer."""
        own = self.identity.anchor
        pinned = record.anchor
        if own is None or pinned is None or not own.has_same_root(pinned):
            return False
        if set(own.intermediates) <= set(pinned.intermediates):
            return False

        certificate = x509.load_der_x509_certificate(self.identity.certificate_der)
        return not find_chain(pinned, certificate)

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

        new_crls = [crl for crl in updated.all_crls if crl not in self.trust.all_crls]
        if any(len(crl.der) > MAX_CRL_BYTES for crl in new_crls):
            raise RemoteError(f"revocation list: is larger than {MAX_CRL_BYTES} bytes, the limit")

        for ca, anchor_crl in updated.anchor_crls.items():
            if anchor_crl == self.trust.anchor_crls.get(ca):
                continue
            if received_at is not None and not self._crl_throttle.allows(ca.subject, received_at):
                return False
            crls = [crl.pem for crl in updated.anchor_crls.values()]
            write_atomically(self._crl_path, b"".join(crls))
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
        """Return the CRLs that revoke a certificate and are small enough to send, as messages for the peers."""
        return [Revocations(crl.der) for crl in self.trust.all_crls if crl.serials and len(crl.der) <= MAX_CRL_BYTES]

    def drain_new_revocations(self) -> list[Revocations]:
        """Return the ``revocations`` that have appeared since the last call."""
        previous = self._announced_crls
        current = self.revocations()
        self._announced_crls = set(current)
        return [message for message in current if message not in previous]

    def _read_shared_trust(self, shared: IdentityFiles) -> TrustStore:
        if not self._trust_path.exists():
            return shared.identity.trust
        try:
            return shared.identity.trust.merged(TrustStore.read(self._trust_path))
        except OperatorError:
            raise OperatorError(
                f"{self._trust_path}: is corrupt", remedy="remove it, peers will resend the CRLs"
            ) from None

    def _build_trust(self) -> TrustStore:
        """Return the trust store with the members' anchors, the shared CAs while they are in use, and all CRLs.

        Before a migration is committed, the cluster file's anchors count too: other members may be using them.
        """
        records = {**self._former_records, **self._records}
        anchors = {name: record.anchor for name, record in records.items() if record.anchor}

        shared = self._shared_trust
        shared_names = None  # the shared CAs may certify any member
        if self._is_anchored:
            shared_names = frozenset(name for name, record in self._records.items() if record.accepts_shared_ca)
            if not shared_names:
                shared = TrustStore(authorities=(), crls=())
        trust = replace(shared, anchors=anchors, shared_names=shared_names)

        crls = list(self._anchor_crls)
        if self._own_files is not None:
            crls += [crl.der for crl in self._own_files.identity.trust.all_crls]
        return trust.with_crls(crls)

    def _activate(self, trust: TrustStore) -> None:
        """Switch to a trust store and the identity that goes with it, or to neither if it can't be written to disk."""
        files = self._shared_files
        if self._own_files is not None and self._is_anchored:
            files = self._own_files
        assert files is not None  # noqa: S101 - a node has an identity, and is anchored without a shared one

        files.identity.use_trust_store(trust, self._trust_path)
        self.identity = files.identity
        self.trust = trust

    def _report_if_revoked(self) -> None:
        certificate = x509.load_der_x509_certificate(self.identity.certificate_der)
        if self.trust.is_revoked(certificate):
            self._executor.report_fault("certificate", OperatorError(REVOKED_MESSAGE))

    def _reload_if_changed(self, files: IdentityFiles) -> None:
        """Switch to the identity in the files if they have changed. After an error, the previous identity stays."""
        previous_identity = files.identity
        previous_trust = self._shared_trust
        try:
            identity = files.poll()
            if identity is None:
                return
            files.identity = identity
            if files is self._shared_files:
                self._shared_trust = identity.trust.merged(self._shared_trust)
            self._activate(self._build_trust())
        except StateError as error:  # retried at the next poll
            files.identity = previous_identity
            self._shared_trust = previous_trust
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
