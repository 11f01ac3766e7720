"""Mutations of anonymous routing, delivery windows, tokens, envelopes and revocation."""

from tests.security.mutations.mutation import Mutation

ROUTING = "appliance/federation/sealed/anonymous_routing.py"
PADDING = "appliance/cluster/crypto/envelope/padding.py"
SEALED_AGGREGATOR = "appliance/federation/sealed/aggregator.py"
SEALED_PARTICIPANT = "appliance/federation/sealed/participant.py"
AGGREGATOR = "appliance/federation/rounds/aggregator.py"
ANNOUNCER = "appliance/federation/rounds/leader_broadcasts.py"
BLIND_TOKENS = "appliance/federation/sealed/blind_tokens.py"
BLIND_RSA = "appliance/federation/sealed/blind_rsa.py"
STREAM = "appliance/cluster/crypto/envelope/stream.py"
KEYS = "appliance/cluster/crypto/envelope/keys.py"
KEY_POOL = "appliance/cluster/crypto/envelope/key_pool.py"
TRUST_STORE = "appliance/cluster/pki/trust_store.py"
STATEMENTS = "appliance/cluster/pki/leader_statements.py"
IDENTITY = "appliance/cluster/pki/identity.py"

SECRECY = (
    Mutation(
        "sender never chooses itself as relay",
        ROUTING,
        "        choices = sorted({*relays, self._node})\n",
        "        choices = sorted({*relays} - {self._node})\n",
        "the delivering node is rarely the sender, which narrows the leader's guess",
    ),
    Mutation(
        "no limit on relay visits",
        ROUTING,
        "        if self._visits[envelope_id] > MAX_VISITS:\n            return None\n",
        "",
        "every replay by a Byzantine member causes more traffic",
    ),
    Mutation(
        "padding not checked",
        PADDING,
        'if padding.strip(b"\\0"):',
        "if False:",
        "one plaintext has many encodings",
    ),
    Mutation(
        "update sent as soon as it is ready",
        SEALED_PARTICIPANT,
        "        if not sealing.deliver:\n",
        "        if False:\n",
        "timing tells the leader which sites are fast",
    ),
    Mutation(
        "no delivery window",
        SEALED_AGGREGATOR,
        "self._delivery_allowed = self._window_s == 0",
        "self._delivery_allowed = True",
        "timing tells the leader which sites are fast",
    ),
    Mutation(
        "update sent without a token",
        SEALED_PARTICIPANT,
        "        if self._token_key != sealing.token_key:\n"
        "            return SubmissionResult(ParticipantPhase.AWAITING_TOKEN, "
        "self._request_token(announcement, now))\n",
        "",
        "the leader rejects it forever",
    ),
    Mutation(
        "token accepted twice",
        SEALED_AGGREGATOR,
        '"its token was used for another update"',
        '""',
        "a member is told that both of its updates count",
    ),
    Mutation(
        "update without a token counts as a member's",
        SEALED_AGGREGATOR,
        "if update.token:",
        "if True:",
        "forged updates close a round early",
    ),
    Mutation(
        "token for a non-member",
        "appliance/federation/sealed/aggregator.py",
        "if self._token_key and member in self._senders:",
        "if self._token_key:",
        "the update of a non-voter counts",
    ),
    Mutation(
        "acknowledgement of a non-member counts",
        AGGREGATOR,
        "        is_relevant = member in self.membership.members and self._is_current(ack.term, ack.round)\n",
        "        is_relevant = self._is_current(ack.term, ack.round)\n",
        "a model is committed before a quorum of the voters has stored it",
    ),
    Mutation(
        "second token for a member",
        BLIND_TOKENS,
        "if previous_blinded != blinded:",
        "if previous_blinded != blinded and not blinded:",
        "a member submits any number of updates",
    ),
    Mutation(
        "leader key never rotated",
        ANNOUNCER,
        "        return self._rounds_with_key >= self._key_rounds\n",
        "        return self._rounds_with_key < 0\n",
        "one key protects weeks of recorded traffic",
    ),
    Mutation(
        "same token secrets in all rounds",
        BLIND_TOKENS,
        "info=_SECRETS_LABEL + key_id)",
        "info=_SECRETS_LABEL)",
        "the leader links a member's tokens by their nonce",
    ),
    Mutation(
        "degenerate blinded message signed",
        BLIND_RSA,
        "not is_in_range or math.gcd(number, n) != 1",
        "len(blinded) != modulus_bytes or number >= n",
        "0, 1 and -1 are signed, and cannot be blinded",
    ),
    Mutation(
        "no last-chunk flag",
        STREAM,
        'b"\\x01" if index == self._last_index else b"\\x00"',
        'b"\\x00"',
        "a stream truncated at a chunk boundary decrypts",
    ),
    Mutation(
        "header omitted from decryption",
        STREAM,
        "            return self._cipher.decrypt(self._nonce(index), sealed, self._associated_data)\n",
        "            return self._cipher.decrypt(self._nonce(index), sealed, None)\n",
        "either no envelope decrypts, or the header is unauthenticated",
    ),
    Mutation(
        "second secret ignored",
        KEYS,
        "key + kem_secret, info=HYBRID_LABEL + transcript_hash)\n"
        "    if recipient.secret:\n"
        "        key = _hkdf(key + recipient.secret",
        "key, info=HYBRID_LABEL + transcript_hash)\n    if recipient.secret:\n        key = _hkdf(key",
        "breaking RSA is enough to decrypt hybrid envelopes",
    ),
    Mutation(
        "reply secret ignored",
        KEYS,
        "if recipient.secret:",
        "if False:",
        "only the short-lived key protects a reply",
    ),
    Mutation(
        "constant reply secret",
        KEY_POOL,
        "os.urandom(REPLY_SECRET_BYTES)",
        "bytes(REPLY_SECRET_BYTES)",
        "only the short-lived key protects a reply, and nothing fails visibly",
    ),
    Mutation(
        "weaker suite accepted",
        KEYS,
        "if key_suite != suite:",
        'if kem_key and suite == "rsa":',
        "a leader downgrades all nodes to RSA alone",
    ),
    Mutation(
        "CRL signature not verified",
        TRUST_STORE,
        "crl.is_signature_valid(key) and",
        "bool(key) and",
        "anybody who uses the CA's name can revoke certificates",
    ),
    Mutation(
        "CRL not checked by TLS",
        IDENTITY,
        "context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF",
        "pass",
        "a revoked node still connects",
    ),
    Mutation(
        "revoked leader accepted",
        STATEMENTS,
        "        if self._trust.is_revoked(certificate):\n",
        "        if not certificate.serial_number:\n",
        "statements signed with a stolen key are accepted",
    ),
)
