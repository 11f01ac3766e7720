"""A malicious member with a valid certificate: it receives the leader's messages and sends arbitrary ones."""

import secrets
from collections.abc import Callable

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey

from appliance.aggregation.counts import Counts
from appliance.cluster.crypto.envelope.header import EnvelopeKind, parse_header
from appliance.cluster.crypto.envelope.keys import (
    PrivateKey,
    load_recipient,
    load_rsa_public_key,
    public_der,
    public_key_id,
)
from appliance.cluster.crypto.envelope.padding import pad, padded_length
from appliance.cluster.crypto.envelope.seal import open_envelope, seal_parts
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.clock import wall_clock
from appliance.common.ids import Monotonic, NodeName
from appliance.federation.sealed.blind_tokens import SEED_BYTES, Token, TokenClient
from appliance.protocol.messages import (
    EnvelopeMessage,
    LeaderKeyAnnouncement,
    MeshMessage,
    Receipt,
    RelayedEnvelope,
    RoundAnnouncement,
    SignedStatement,
    TokenReply,
    TokenRequest,
    Update,
    decode_statement,
    decode_to_participant,
    encode,
)
from appliance.protocol.model_metadata import Encoding
from appliance.protocol.site_work import SiteWork, StudyWork
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.network import VirtualMesh
from tests.simulated.virtual.threads import FixedKeyPool

REPLY_SECRET = bytes(range(32))


class Impostor:
    """Takes the identity of a node that is not running.

    Attributes:
        mesh: its mesh endpoint, usable inside ``async with``.
        announcement, round_announcement: the leader's latest key announcement and round announcement.
        token: its token for the open round.
        receipts: the leader's replies to its updates.
    """

    def __init__(self, cluster: Cluster, name: NodeName) -> None:
        self.name = name
        self.identity = NodeIdentity.load(cluster.configs[name].identity, name)
        self.announcement: LeaderKeyAnnouncement | None = None
        self.round_announcement: RoundAnnouncement | None = None
        self.token: Token | None = None
        self.receipts: dict[bytes, Receipt] = {}
        self.mesh = VirtualMesh(
            name,
            cluster.configs[name].cluster.members,
            self.identity,
            on_message=self._on_message,
            message_filter=lambda *_: None,
            network=cluster.network,
            wall=wall_clock,
            clock=lambda: Monotonic(cluster.loop.time()),
        )
        self._authors = cluster.observer.authors
        self._tokens = TokenClient(secrets.token_bytes(SEED_BYTES))
        self._keys = FixedKeyPool(1, 2048, "rsa", taken=cluster._keys)
        self._reply_keys: dict[bytes, RSAPrivateKey] = {}

    @property
    def is_ready(self) -> bool:
        """Whether it has the leader's key, a round announcement and a token."""
        return self.announcement is not None and self.round_announcement is not None and self.token is not None

    def new_key(self) -> RSAPrivateKey:
        """Return an unused key."""
        return self._keys.acquire_token_key()

    def _on_message(self, _: NodeName, message: MeshMessage) -> None:
        if isinstance(message, SignedStatement):
            statement = decode_statement(message.payload)
            if isinstance(statement, LeaderKeyAnnouncement):
                self.announcement = statement
            elif isinstance(statement, RoundAnnouncement):
                self._on_round_announcement(statement)
        elif isinstance(message, SiteWork) and message.leader is not None:
            self._claim_update(message)
        elif isinstance(message, TokenReply) and self.round_announcement is not None:
            self.token = self._tokens.finalize(*_token_key(self.round_announcement), message.signature)
        elif isinstance(message, EnvelopeMessage):
            key = self._reply_keys.get(parse_header(message.envelope).key_id)
            if key is not None:
                reply = decode_to_participant(open_envelope(message.envelope, PrivateKey(key, secret=REPLY_SECRET)))
                self.receipts[reply.update_id] = reply

    def _claim_update(self, leaders_report: SiteWork) -> None:
        """Claim a finished update, since a round opens only then. The cluster has a single study."""
        finished = StudyWork(after=leaders_report.next_round - 1, state="finished")
        self.mesh.broadcast(SiteWork(next_round=leaders_report.next_round, studies={"toy": finished}))

    def _on_round_announcement(self, round_announcement: RoundAnnouncement) -> None:
        """Request a token for each new round, as an honest participant does."""
        if self.round_announcement is None or self.round_announcement.sealed != round_announcement.sealed:
            self.token = None
            blinded = self._tokens.blind(*_token_key(round_announcement))
            self.mesh.send(
                round_announcement.leader, TokenRequest(round_announcement.term, round_announcement.round, blinded)
            )
        self.round_announcement = round_announcement

    def signed(self, statement: LeaderKeyAnnouncement | RoundAnnouncement) -> SignedStatement:
        """Sign a leader's statement with the impostor's own key."""
        payload = encode(statement)
        return SignedStatement(payload, self.identity.certificate_der, self.identity.sign(payload))

    def update(
        self,
        weights: bytes,
        *,
        samples: int = 100,
        base: str | None = None,
        round_: int | None = None,
        token: Token | None = None,
        encoding: Encoding = "float32",
    ) -> Update:
        """Build an update for the open round, with a fresh reply key."""
        token = token or self.token
        assert self.round_announcement is not None
        assert token is not None
        key = self.new_key()
        reply_key = public_der(key)
        self._reply_keys[public_key_id(reply_key)] = key
        update_id = secrets.token_bytes(16)
        self._authors[update_id] = self.name
        return Update(
            update_id=update_id,
            nonce=token.nonce,
            token=token.signature,
            round=self.round_announcement.round if round_ is None else round_,
            base=base or self.round_announcement.base,
            samples=samples,
            counts=Counts.none(0).encode(),
            reply_key=reply_key,
            reply_secret=REPLY_SECRET,
            encoding=encoding,
            weights=memoryview(weights),
        )

    def send_sealed(self, content: bytes) -> None:
        """Broadcast arbitrary content, encrypted for the leader like an update."""
        self.mesh.broadcast(EnvelopeMessage(self._seal(content, padded_length(len(content)))))

    def relay_sealed(self, content: bytes, relay: NodeName) -> None:
        """Ask a member to forward an envelope that is too short for an update."""
        self.mesh.send(relay, RelayedEnvelope(self._seal(content, padded_length(0))))

    def _seal(self, content: bytes, length: int) -> memoryview:
        assert self.announcement is not None
        leader = load_recipient(self.announcement.public_key, "rsa")
        padded = b"".join(pad(length, content))
        return memoryview(
            seal_parts([padded], leader, kind=EnvelopeKind.TO_LEADER, term=self.announcement.term, round=0)
        )


def _token_key(round_announcement: RoundAnnouncement) -> tuple[RSAPublicKey, bytes]:
    assert round_announcement.sealed is not None
    return load_rsa_public_key(round_announcement.sealed.token_key), public_key_id(round_announcement.sealed.token_key)


UpdateFactory = Callable[[], Update]
"""Builds an update for the round that is open at the time of the call."""
