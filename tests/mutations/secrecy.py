"""Who knows what: stems, windows, tokens, envelopes, revocation, limits of the mesh."""

from tests.mutations.mutation import Mutation

STEM = "appliance/exchange/sealed/anonymous_routing.py"
PADDING = "appliance/crypto/envelope/padding.py"
GATHERING = "appliance/exchange/sealed/aggregator.py"
GIVING = "appliance/exchange/sealed/participant.py"
PARTICIPANT = "appliance/rounds/participant.py"
AGGREGATOR = "appliance/rounds/aggregator.py"
ANNOUNCING = "appliance/rounds/announcer.py"
COLLECTED = "appliance/rounds/aggregator_state.py"
MINT = "appliance/exchange/sealed/blind_tokens.py"
WALLET = "appliance/exchange/sealed/blind_tokens.py"
BLIND = "appliance/crypto/blind_rsa.py"
STREAM = "appliance/crypto/envelope/stream.py"
WRAPPING = "appliance/crypto/envelope/keys.py"
KEYS = "appliance/crypto/envelope/keys.py"
POOL = "appliance/crypto/envelope/key_pool.py"
REVOCATIONS = "appliance/pki/trust_store.py"
STATEMENTS = "appliance/pki/leader_statements.py"
IDENTITY = "appliance/pki/identity.py"

SECRECY = (
    Mutation(
        "the author is no relay of its own",
        STEM,
        "        choices = sorted({*relays, self._node})\n",
        "        choices = sorted({*relays} - {self._node})\n",
        "who delivers is never the author, and that is knowledge",
    ),
    Mutation(
        "a stem goes round for ever",
        STEM,
        "        if self._visits[envelope_id] > MAX_VISITS:\n            return None\n",
        "",
        "a hostile member's repetition costs the others as much each time",
    ),
    Mutation(
        "padding may hold anything",
        PADDING,
        '    if bytes(view[end:]).strip(b"\\0"):\n        raise RemoteError("envelope: its padding is not empty")\n',
        "",
        "one content has many encodings",
    ),
    Mutation(
        "an update leaves when it is finished",
        GIVING,
        "        if not sealing.deliver:\n",
        "        if False:\n",
        "the leader sees by the time who is fast",
    ),
    Mutation(
        "all may deliver at once",
        GATHERING,
        "self._delivery_allowed = self._window_s == 0",
        "self._delivery_allowed = True",
        "the leader sees by the time who is fast",
    ),
    Mutation(
        "an update needs no token",
        GIVING,
        "        if self._token_key != terms.token_key:\n            return Given(Step.AWAITING_TOKEN)\n",
        "",
        "it is sealed with none, and refused for ever",
    ),
    Mutation(
        "a token counts twice",
        GATHERING,
        '            return "" if accepted_id == update.update_id else "its token was used for another update"\n',
        '            return ""\n',
        "a member is told that both of its updates count",
    ),
    Mutation(
        "an update without a token stands for a member",
        GATHERING,
        "            elif rejection and update.token and update.token not in self.accepted:\n",
        "            elif rejection and update.token not in self.accepted:\n",
        "inventions close a round early",
    ),
    Mutation(
        "whoever asks has a token",
        AGGREGATOR,
        "        is_relevant = member in self.membership.members and self._is_current(message.term, message.round)\n",
        "        is_relevant = self._is_current(message.term, message.round)\n",
        "a node that is no voter counts",
    ),
    Mutation(
        "a second token for a member",
        MINT,
        "        elif previous != blinded:\n",
        "        elif previous != blinded and not blinded:\n",
        "a member counts as often as it likes",
    ),
    Mutation(
        "a key serves for ever",
        ANNOUNCING,
        "        return self._rounds_with_key >= self._key_rounds\n",
        "        return self._rounds_with_key < 0\n",
        "what was recorded for weeks is sealed to one key",
    ),
    Mutation(
        "all rounds' tokens are one",
        WALLET,
        "info=_SECRETS_LABEL + key_id)",
        "info=_SECRETS_LABEL)",
        "the leader links a member's tokens by their nonce",
    ),
    Mutation(
        "anything is signed",
        BLIND,
        "    if len(blinded) != _modulus_bytes(key) or not 1 < number < n - 1 or math.gcd(number, n) != 1:\n",
        "    if len(blinded) != _modulus_bytes(key) or number >= n:\n",
        "0, 1 and -1 are signed, and give nothing to blind",
    ),
    Mutation(
        "a cut stream is whole",
        STREAM,
        'b"\\x01" if index == self._last_index else b"\\x00"',
        'b"\\x00"',
        "a stream that ends with a whole chunk opens without its rest",
    ),
    Mutation(
        "the header is not authenticated",
        STREAM,
        "            return self._cipher.decrypt(self._nonce(index), sealed, self._associated_data)\n",
        "            return self._cipher.decrypt(self._nonce(index), sealed, None)\n",
        "nothing opens, or all do",
    ),
    Mutation(
        "one secret is enough",
        WRAPPING,
        "derive(secret + extra_secret)",
        "derive(secret)",
        "whoever breaks RSA opens hybrid envelopes",
    ),
    Mutation(
        "an answer takes no secret",
        WRAPPING,
        "(REPLY_LABEL, recipient.secret)",
        '(REPLY_LABEL, b"")',
        "an answer is as safe as its short-lived key, and not more",
    ),
    Mutation(
        "all reply secrets are alike",
        POOL,
        "os.urandom(REPLY_SECRET_BYTES)",
        "bytes(REPLY_SECRET_BYTES)",
        "the same, and nobody sees it",
    ),
    Mutation(
        "a weaker suite is as good",
        KEYS,
        '    if bool(kem_key) != (suite == "rsa+mlkem768"):\n',
        '    if kem_key and suite == "rsa":\n',
        "a leader has everybody seal to RSA alone",
    ),
    Mutation(
        "anybody's list",
        REVOCATIONS,
        "crl.is_signature_valid(key) and",
        "bool(key) and",
        "anybody with the authority's name revokes",
    ),
    Mutation(
        "a list is not said to TLS",
        IDENTITY,
        "        context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF\n",
        "",
        "a revoked node connects as before",
    ),
    Mutation(
        "a revoked leader is believed",
        STATEMENTS,
        "        if certificate.serial_number in self._trust.revoked:\n",
        "        if not certificate.serial_number:\n",
        "what was signed with a stolen key is followed",
    ),
)
