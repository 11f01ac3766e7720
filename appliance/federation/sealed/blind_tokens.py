"""Anonymous tokens from RSA blind signatures (RFC 9474), which limit each member to one update per round.

The aggregator's ``TokenIssuer`` signs one blinded token per member and round. The member's ``TokenClient`` unblinds it,
so the aggregator cannot link the token to the request.

HKDF derives a token's nonce, salt and blinding factor from the round's token key and a seed that never leaves the node.
A node that restarts during a round therefore sends the same blinded message and recovers the same token, without having
stored it. To the aggregator these values are pseudorandom: it does not know the seed, and they differ for each key.
"""

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Struct

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.random import RandomBytes
from appliance.federation.sealed import blind_rsa

NONCE_BYTES = 32
_TOKEN_LABEL = b"p2pfl-node/token/1"


class Token(Struct, frozen=True):
    """A member's nonce and the aggregator's signature of it. The aggregator saw neither when it signed.

    Attributes:
        nonce: 32 bytes; the random prefix of the prepared message (RFC 9474, section 4.1).
        signature: RSASSA-PSS, as long as the token key's modulus.
    """

    nonce: bytes
    signature: bytes


def prepared_message(nonce: bytes) -> bytes:
    """Return the prepared message (RFC 9474, section 4.1) for a nonce."""
    return nonce + _TOKEN_LABEL


class TokenIssuer:
    """Issues and verifies the tokens of one round in one term.

    A blind signature cannot bind a round number that the signer does not see, so each round has its own key. A token
    saved from another round is thus invalid.
    """

    def __init__(self, key: RSAPrivateKey, random: RandomBytes) -> None:
        self._key = key
        self._public_key = key.public_key()
        self._random = random
        self._signed: dict[NodeName, tuple[bytes, bytes]] = {}
        """Each member's blinded message, and the signature of that message."""

    def sign(self, member: NodeName, blinded: bytes) -> bytes:
        """Blindly sign a member's token. A repeated request gets the same signature, in case the reply was lost.

        Raises:
            RemoteError: the member requests a second token.
        """
        if member in self._signed:
            previous_blinded, previous_signature = self._signed[member]
            if previous_blinded != blinded:
                raise RemoteError(f"token: {member} already has a token for this round, and requested another")
            return previous_signature

        signature = blind_rsa.blind_sign(blinded, self._key, self._random)
        self._signed[member] = blinded, signature
        return signature

    def verify(self, token: Token) -> bytes:
        """Verify a token and return its id, the nonce. Raises RemoteError if it is not valid for this round."""
        blind_rsa.verify(prepared_message(token.nonce), token.signature, self._public_key)
        return token.nonce


SEED_BYTES = 32
_SECRETS_LABEL = b"p2pfl-node/token-secrets/1\x00"


class _Secrets(Struct, frozen=True):
    nonce: bytes
    salt: bytes
    factor: bytes


class TokenClient:
    """Blinds and finalizes one node's tokens.

    Args:
        seed: 32 random bytes that persist across restarts.
    """

    def __init__(self, seed: bytes) -> None:
        if len(seed) != SEED_BYTES:
            raise ValueError(f"a seed has {SEED_BYTES} bytes")
        self._seed = seed

    def blind(self, key: RSAPublicKey, key_id: bytes) -> bytes:
        """Return the blinded message for the aggregator to sign with a round's token key.

        Raises:
            RemoteError: the key is invalid.
        """
        secrets = self._derive_secrets(key, key_id)
        return blind_rsa.blind(prepared_message(secrets.nonce), secrets.salt, secrets.factor, key)

    def finalize(self, key: RSAPublicKey, key_id: bytes, signature: bytes) -> Token:
        """Unblind the aggregator's signature and return the token.

        Raises:
            RemoteError: ``signature`` is not a valid signature of the message from ``blind``.
        """
        secrets = self._derive_secrets(key, key_id)
        unblinded = blind_rsa.finalize(prepared_message(secrets.nonce), signature, secrets.factor, key)
        return Token(nonce=secrets.nonce, signature=unblinded)

    def _derive_secrets(self, key: RSAPublicKey, key_id: bytes) -> _Secrets:
        factor_bytes = key.key_size // 8 + blind_rsa.FACTOR_MARGIN_BYTES
        length = NONCE_BYTES + blind_rsa.SALT_BYTES + factor_bytes
        hkdf = HKDF(algorithm=SHA256(), length=length, salt=None, info=_SECRETS_LABEL + key_id)
        derived = hkdf.derive(self._seed)

        salt_offset = NONCE_BYTES
        factor_offset = NONCE_BYTES + blind_rsa.SALT_BYTES
        return _Secrets(
            nonce=derived[:salt_offset], salt=derived[salt_offset:factor_offset], factor=derived[factor_offset:]
        )
