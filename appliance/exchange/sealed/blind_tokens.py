"""A member's side: asks for the token of a round, and unblinds it.

All that is random in a token comes from a seed that never leaves the node, and from the round's token key: HKDF gives
the nonce, the salt and the blinding factor. So a node that starts again in the middle of a round asks with the same
blinded message, gets the same signature, and has its token back, though it wrote nothing down. To the leader the three
are as good as random: it does not know the seed, and no two token keys give the same values.
"""

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Struct

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.random import RandomBytes
from appliance.crypto import blind_rsa

# What a token is.


NONCE_BYTES = 32
_LABEL = b"p2pfl-node/token/1"


class Token(Struct, frozen=True):
    """A nonce of a member's choice, and the leader's signature, which it gave without seeing either.

    Attributes:
        nonce: 32 bytes; the random prefix of the prepared message (RFC 9474, section 4.1).
        signature: RSASSA-PSS, as long as the token key's modulus.
    """

    nonce: bytes
    signature: bytes


def message_of(nonce: bytes) -> bytes:
    """Return the prepared message that is signed for a nonce."""
    return nonce + _LABEL


# The leader's side: one token for each member, in one round.


class TokenIssuer:
    """Signs and checks the tokens of one round of one term, with a key of its own.

    A blind signature can't bind what it does not see, so the key stands for the round: a token that was signed in
    another round, and saved up, is not valid in this one.
    """

    def __init__(self, key: RSAPrivateKey, random: RandomBytes) -> None:
        self._key = key
        self._public_key = key.public_key()
        self._random = random
        self._signed: dict[NodeName, tuple[bytes, bytes]] = {}

    def sign(self, member: NodeName, blinded: bytes) -> bytes:
        """Return the signature for a member; the same one if it asks again, since an answer may have been lost.

        Raises:
            RemoteError: the member asks for a second token.
        """
        known, signature = self._signed.get(member, (None, b""))
        if known is None:
            signature = blind_rsa.sign(blinded, self._key, self._random)
            self._signed[member] = blinded, signature
        elif known != blinded:
            raise RemoteError(f"token: {member} has had its token of this round, and wants another")
        return signature

    def check(self, token: Token) -> bytes:
        """Return what identifies a token in this round. Raises RemoteError if the token is not of this round."""
        blind_rsa.verify(message_of(token.nonce), token.signature, self._public_key)
        return token.nonce


SEED_BYTES = 32
_SECRETS_LABEL = b"p2pfl-node/token-secrets/1\x00"


class _Secrets(Struct, frozen=True):
    nonce: bytes
    salt: bytes
    factor: bytes


class Wallet:
    """Makes the tokens of one node.

    Args:
        seed: 32 random bytes, the same at each start of the node.
    """

    def __init__(self, seed: bytes) -> None:
        if len(seed) != SEED_BYTES:
            raise ValueError(f"a seed has {SEED_BYTES} bytes")
        self._seed = seed

    def ask(self, key: RSAPublicKey, key_id: bytes) -> bytes:
        """Return the blinded message that the leader is to sign with a round's token key.

        Raises:
            RemoteError: not a valid key.
        """
        secrets = self._secrets(key, key_id)
        return blind_rsa.blind(message_of(secrets.nonce), secrets.salt, secrets.factor, key)

    def take(self, key: RSAPublicKey, key_id: bytes, signature: bytes) -> Token:
        """Return the token, from the leader's answer.

        Raises:
            RemoteError: the answer is not the leader's signature over what ``ask`` gave.
        """
        secrets = self._secrets(key, key_id)
        whole = blind_rsa.finalize(message_of(secrets.nonce), signature, secrets.factor, key)
        return Token(secrets.nonce, whole)

    def _secrets(self, key: RSAPublicKey, key_id: bytes) -> _Secrets:
        factor_bytes = key.key_size // 8 + blind_rsa.FACTOR_MARGIN_BYTES
        length = NONCE_BYTES + blind_rsa.SALT_BYTES + factor_bytes
        derived = HKDF(algorithm=SHA256(), length=length, salt=None, info=_SECRETS_LABEL + key_id).derive(self._seed)
        salt_at, factor_at = NONCE_BYTES, NONCE_BYTES + blind_rsa.SALT_BYTES
        return _Secrets(derived[:salt_at], derived[salt_at:factor_at], derived[factor_at:])
