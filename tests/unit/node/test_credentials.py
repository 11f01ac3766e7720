"""Certificates and revocation lists that change while a node runs."""

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Monotonic
from appliance.common.settings import Identity
from appliance.node.credentials import CRL_BROADCAST_INTERVAL_S, POLL_INTERVAL_S, Credentials
from appliance.pki.authority import NODE_LIFETIME, Authority
from appliance.pki.identity import NodeIdentity
from appliance.pki.trust_store import TrustStore, revoke
from tests.unit.pki.identities import write_identity

AUTHORITY = Authority.create("c")
[FIRST] = TrustStore.from_authority(AUTHORITY).crls


class Bench:
    """``Credentials`` with a fake clock; records its faults and change notifications."""

    def __init__(self, folder: Path, *, now: datetime | None = None) -> None:
        self.folder = folder
        self.files = write_identity(folder, AUTHORITY, "node0", now=now)
        self.changes = 0
        self.faults: dict[str, str] = {}
        self.now = 100.0
        self.credentials = self.start()

    def start(self) -> Credentials:
        executor = SimpleNamespace(
            report_fault=lambda area, error: self.faults.__setitem__(area, str(error)),
            clear_fault=lambda area: self.faults.pop(area, None),
        )
        identity = NodeIdentity.load(self.files, "node0")
        return Credentials(
            self.files, identity, self.folder / "trust.pem", cast(Any, executor), on_change=self._changed
        )

    def _changed(self) -> None:
        """Load the current credentials into a TLS context, as the mesh does."""
        self.credentials.identity.server_context()
        self.changes += 1

    def look(self, times: int = 3) -> None:
        for _ in range(times):
            self.now += POLL_INTERVAL_S
            self.credentials.tick(Monotonic(self.now))

    def renewed(self) -> Identity:
        (self.folder / "new").mkdir()
        return write_identity(self.folder / "new", AUTHORITY, "node0")


@pytest.fixture
def harness(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


def test_renewed_certificate_and_key_are_loaded(harness: Bench) -> None:
    harness.look()
    before, fresh = harness.credentials.identity.serial, harness.renewed()
    shutil.copy(fresh.private_key, harness.files.private_key)
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.look()
    assert harness.credentials.identity.serial != before
    assert (harness.changes, harness.faults) == (1, {})
    harness.look()
    assert harness.changes == 1


def test_mismatched_key_pair_is_reported_and_not_loaded(harness: Bench) -> None:
    before, fresh = harness.credentials.identity.serial, harness.renewed()
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.look()
    assert harness.credentials.identity.serial == before
    assert "does not match" in harness.faults["certificate"]
    shutil.copy(fresh.private_key, harness.files.private_key)
    harness.look()
    assert harness.credentials.identity.serial != before
    assert (harness.changes, harness.faults) == (1, {})


def test_crl_is_installed_while_key_pair_is_mismatched(harness: Bench) -> None:
    shutil.copy(harness.renewed().private_key, harness.files.private_key)
    harness.look()
    assert "does not match" in harness.faults["certificate"]
    assert harness.credentials.install_crl(revoke(AUTHORITY, [5], FIRST).der)
    assert harness.credentials.trust.revoked == {5}
    assert harness.changes == 1


def test_crl_is_installed_on_retry_after_write_failure(harness: Bench) -> None:
    news, store = revoke(AUTHORITY, [5], FIRST).der, harness.folder / "trust.pem"
    store.unlink()
    store.mkdir()
    with pytest.raises(StateError):
        harness.credentials.install_crl(news)
    assert not harness.credentials.trust.revoked
    store.rmdir()
    assert harness.credentials.install_crl(news)
    assert harness.credentials.trust.revoked == {5}


def test_renewed_pair_is_loaded_on_retry_after_write_failure(harness: Bench) -> None:
    before, fresh, store = harness.credentials.identity.serial, harness.renewed(), harness.folder / "trust.pem"
    store.unlink()
    store.mkdir()
    shutil.copy(fresh.private_key, harness.files.private_key)
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.look()
    assert (harness.credentials.identity.serial, list(harness.faults)) == (before, ["state"])
    store.rmdir()
    harness.look()
    assert harness.credentials.identity.serial != before
    assert harness.changes == 1


def test_restoring_previous_key_clears_fault(harness: Bench) -> None:
    kept = harness.files.private_key.with_name("kept")
    harness.files.private_key.rename(kept)
    shutil.copy(harness.renewed().private_key, harness.files.private_key)
    harness.look()
    assert harness.faults
    kept.replace(harness.files.private_key)
    harness.look()
    assert not harness.faults


def test_briefly_missing_certificate_causes_no_fault(harness: Bench) -> None:
    content = harness.files.certificate.read_bytes()
    harness.files.certificate.unlink()
    harness.look(1)
    harness.files.certificate.write_bytes(content)
    harness.look()
    assert not harness.faults


def test_crl_is_persisted_and_older_crl_is_ignored(harness: Bench) -> None:
    first = revoke(AUTHORITY, [5], FIRST)
    second = revoke(AUTHORITY, [6], first)
    assert harness.credentials.install_crl(second.pem)
    assert not harness.credentials.install_crl(first.der)
    assert not harness.credentials.install_crl(second.der)
    assert harness.changes == 1
    again = harness.start()
    assert again.trust.crls == (second,)
    assert harness.credentials.identity.serial not in again.trust.revoked


def test_crl_from_other_ca_is_rejected(harness: Bench) -> None:
    with pytest.raises(RemoteError, match="not signed"):
        harness.credentials.install_crl(revoke(Authority.create("c"), [5]).der)
    assert harness.changes == 0


def test_corrupt_trust_store_error_names_file(harness: Bench) -> None:
    (harness.folder / "trust.pem").write_bytes(b"rubbish")
    with pytest.raises(OperatorError, match=r"trust\.pem: is corrupt"):
        harness.start()


def test_revoked_own_certificate_is_fault_until_renewed(harness: Bench) -> None:
    harness.credentials.install_crl(revoke(AUTHORITY, [harness.credentials.identity.serial], FIRST).der)
    assert "is revoked" in harness.faults["certificate"]
    fresh = harness.renewed()
    shutil.copy(fresh.private_key, harness.files.private_key)
    shutil.copy(fresh.certificate, harness.files.certificate)
    harness.look()
    assert not harness.faults


def test_crl_is_rebroadcast_every_minute(harness: Bench) -> None:
    assert not harness.credentials.tick(Monotonic(harness.now))
    harness.credentials.install_crl(revoke(AUTHORITY, [5], FIRST).der)
    assert harness.credentials.tick(Monotonic(harness.now + 1.0))
    assert not harness.credentials.tick(Monotonic(harness.now + 2.0))
    assert harness.credentials.tick(Monotonic(harness.now + 1.0 + CRL_BROADCAST_INTERVAL_S))


@pytest.mark.parametrize(("days", "warns"), [(29, True), (31, False)])
def test_certificate_close_to_expiry_is_reported(tmp_path: Path, days: int, warns: bool) -> None:
    harness = Bench(tmp_path, now=datetime.now(UTC) - NODE_LIFETIME + timedelta(days=days))
    harness.look(1)
    assert bool(harness.faults) == warns
    if warns:
        assert "expires in" in harness.faults["this node's certificate"]
