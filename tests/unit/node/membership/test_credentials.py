"""Certificates and revocation lists that change while a node runs."""

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, cast

import pytest

from appliance.cluster.pki.authority import NODE_LIFETIME, Authority
from appliance.cluster.pki.trust_store import TrustStore, revoke
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Monotonic
from appliance.federation.runtime.executor import Executor
from appliance.node.membership.credentials import CRL_BROADCAST_INTERVAL_S, POLL_INTERVAL_S, Credentials
from appliance.node.membership.identities import Identities, IdentityFiles
from appliance.protocol.settings import Identity
from tests.unit.cluster.pki.identities import write_identity

AUTHORITY = Authority.create("c")
[INITIAL_CRL] = TrustStore.from_authority(AUTHORITY).crls


class Harness:
    """``Credentials`` with a fake clock; records its faults and change notifications."""

    def __init__(self, directory: Path, *, now: datetime | None = None) -> None:
        self.directory = directory
        self.files = write_identity(directory, AUTHORITY, "node0", now=now)
        self.changes = 0
        self.executor = Executor(cast(Any, None), lambda: self.now)
        self.now = 100.0
        self.credentials = self.start()

    @property
    def faults(self) -> dict[str, str]:
        return {fault.area: fault.text for fault in self.executor.faults.active()}

    def start(self) -> Credentials:
        identities = Identities(IdentityFiles(self.files, "node0"))
        return Credentials(identities, self.directory, self.executor, on_change=self._changed)

    def _changed(self) -> None:
        """Load the current credentials into a TLS context, as the mesh does."""
        self.credentials.identity.server_context()
        self.changes += 1

    def poll(self, times: int = 3) -> None:
        for _ in range(times):
            self.now += POLL_INTERVAL_S
            self.credentials.tick(Monotonic(self.now))

    def renewed(self) -> Identity:
        (self.directory / "new").mkdir()
        return write_identity(self.directory / "new", AUTHORITY, "node0")


@pytest.fixture
def harness(tmp_path: Path) -> Harness:
    return Harness(tmp_path)


def test_renewed_certificate_and_key_are_loaded(harness: Harness) -> None:
    harness.poll()
    before, fresh = harness.credentials.identity.serial, harness.renewed()
    shutil.copy(fresh.private_key, harness.files.private_key)
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.poll()
    assert harness.credentials.identity.serial != before
    assert (harness.changes, harness.faults) == (1, {})
    harness.poll()
    assert harness.changes == 1


def test_mismatched_key_pair_is_reported_and_not_loaded(harness: Harness) -> None:
    before, fresh = harness.credentials.identity.serial, harness.renewed()
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.poll()
    assert harness.credentials.identity.serial == before
    assert "does not match" in harness.faults["certificate"]
    shutil.copy(fresh.private_key, harness.files.private_key)
    harness.poll()
    assert harness.credentials.identity.serial != before
    assert (harness.changes, harness.faults) == (1, {})


def test_crl_is_installed_while_key_pair_is_mismatched(harness: Harness) -> None:
    shutil.copy(harness.renewed().private_key, harness.files.private_key)
    harness.poll()
    assert "does not match" in harness.faults["certificate"]
    assert harness.credentials.install_crl(revoke(AUTHORITY, [5], INITIAL_CRL).der)
    assert harness.credentials.trust.revoked == {5}
    assert harness.changes == 1


def test_crl_is_installed_on_retry_after_write_failure(harness: Harness) -> None:
    crl, store = revoke(AUTHORITY, [5], INITIAL_CRL).der, harness.directory / "trust.pem"
    store.unlink()
    store.mkdir()
    with pytest.raises(StateError):
        harness.credentials.install_crl(crl)
    assert not harness.credentials.trust.revoked
    store.rmdir()
    assert harness.credentials.install_crl(crl)
    assert harness.credentials.trust.revoked == {5}


def test_renewed_pair_is_loaded_on_retry_after_write_failure(harness: Harness) -> None:
    before, fresh, store = harness.credentials.identity.serial, harness.renewed(), harness.directory / "trust.pem"
    store.unlink()
    store.mkdir()
    shutil.copy(fresh.private_key, harness.files.private_key)
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.poll()
    assert (harness.credentials.identity.serial, list(harness.faults)) == (before, ["state"])
    store.rmdir()
    harness.poll()
    assert harness.credentials.identity.serial != before
    assert harness.changes == 1


def test_restoring_previous_key_clears_fault(harness: Harness) -> None:
    backup = harness.files.private_key.with_name("kept")
    harness.files.private_key.rename(backup)
    shutil.copy(harness.renewed().private_key, harness.files.private_key)
    harness.poll()
    assert harness.faults
    backup.replace(harness.files.private_key)
    harness.poll()
    assert not harness.faults


def test_briefly_missing_certificate_causes_no_fault(harness: Harness) -> None:
    content = harness.files.certificate.read_bytes()
    harness.files.certificate.unlink()
    harness.poll(1)
    harness.files.certificate.write_bytes(content)
    harness.poll()
    assert not harness.faults


def test_crl_is_persisted_and_older_crl_is_ignored(harness: Harness) -> None:
    first = revoke(AUTHORITY, [5], INITIAL_CRL)
    second = revoke(AUTHORITY, [6], first)
    assert harness.credentials.install_crl(second.pem)
    assert not harness.credentials.install_crl(first.der)
    assert not harness.credentials.install_crl(second.der)
    assert harness.changes == 1
    restarted = harness.start()
    assert restarted.trust.crls == (second,)
    assert harness.credentials.identity.serial not in restarted.trust.revoked


def test_crl_from_other_ca_is_rejected(harness: Harness) -> None:
    with pytest.raises(RemoteError, match="not signed"):
        harness.credentials.install_crl(revoke(Authority.create("c"), [5]).der)
    assert harness.changes == 0


def test_corrupt_trust_store_error_names_file(harness: Harness) -> None:
    (harness.directory / "trust.pem").write_bytes(b"rubbish")
    with pytest.raises(OperatorError, match=r"trust\.pem: is corrupt"):
        harness.start()


def test_revoked_own_certificate_is_fault_until_renewed(harness: Harness) -> None:
    harness.credentials.install_crl(revoke(AUTHORITY, [harness.credentials.identity.serial], INITIAL_CRL).der)
    assert "is revoked" in harness.faults["certificate"]
    fresh = harness.renewed()
    shutil.copy(fresh.private_key, harness.files.private_key)
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.poll()
    assert not harness.faults


def test_crl_is_rebroadcast_every_minute(harness: Harness) -> None:
    assert not harness.credentials.tick(Monotonic(harness.now))
    harness.credentials.install_crl(revoke(AUTHORITY, [5], INITIAL_CRL).der)
    assert harness.credentials.tick(Monotonic(harness.now + 1.0))
    assert not harness.credentials.tick(Monotonic(harness.now + 2.0))
    assert harness.credentials.tick(Monotonic(harness.now + 1.0 + CRL_BROADCAST_INTERVAL_S))


@pytest.mark.parametrize(("days", "warns"), [(29, True), (31, False)])
def test_certificate_close_to_expiry_is_reported(tmp_path: Path, days: int, warns: bool) -> None:
    harness = Harness(tmp_path, now=datetime.now(UTC) - NODE_LIFETIME + timedelta(days=days))
    harness.poll(1)
    assert bool(harness.faults) == warns
    if warns:
        assert "expires in" in harness.faults["this node's certificate"]


@pytest.mark.parametrize(("age", "warns"), [(3, False), (22, False), (25, True)])
def test_short_lived_certificate_is_reported_in_its_last_quarter(tmp_path, monkeypatch, age, warns):
    monkeypatch.setattr("appliance.cluster.pki.authority.NODE_LIFETIME", timedelta(days=32))
    harness = Harness(tmp_path, now=datetime.now(UTC) - timedelta(days=age))
    harness.poll(1)
    assert bool(harness.faults) == warns
