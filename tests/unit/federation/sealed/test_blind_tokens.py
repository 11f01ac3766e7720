"""Blind tokens: one per member and round, unchanged after a restart, and valid only in that round."""

import secrets

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from appliance.common.errors import RemoteError
from appliance.federation.sealed.blind_tokens import SEED_BYTES, Token, TokenClient, TokenIssuer

KEY, OTHER_KEY = rsa.generate_private_key(65537, 2048), rsa.generate_private_key(65537, 2048)
PUBLIC = KEY.public_key()
ID = b"k" * 32


def _token(issuer: TokenIssuer, client: TokenClient, member: str) -> Token:
    return client.finalize(PUBLIC, ID, issuer.sign(member, client.blind(PUBLIC, ID)))


def test_issued_token_verifies() -> None:
    issuer, client = TokenIssuer(KEY, secrets.token_bytes), TokenClient(secrets.token_bytes(SEED_BYTES))
    token = _token(issuer, client, "node1")
    assert issuer.verify(token) == token.nonce


def test_issuer_repeats_same_token_but_rejects_second_one() -> None:
    issuer, client = TokenIssuer(KEY, secrets.token_bytes), TokenClient(secrets.token_bytes(SEED_BYTES))
    assert _token(issuer, client, "node1") == _token(issuer, client, "node1")
    second_client = TokenClient(secrets.token_bytes(SEED_BYTES))
    with pytest.raises(RemoteError, match=r"node1 already .*token"):
        issuer.sign("node1", second_client.blind(PUBLIC, ID))
    _token(issuer, second_client, "node2")


def test_restarted_client_gets_same_token() -> None:
    issuer, seed = TokenIssuer(KEY, secrets.token_bytes), secrets.token_bytes(SEED_BYTES)
    assert _token(issuer, TokenClient(seed), "node1") == _token(issuer, TokenClient(seed), "node1")


def test_token_from_other_round_or_forged_token_is_rejected() -> None:
    client = TokenClient(secrets.token_bytes(SEED_BYTES))
    token = _token(TokenIssuer(KEY, secrets.token_bytes), client, "node1")
    later = TokenIssuer(OTHER_KEY, secrets.token_bytes)
    for wrong in (token, Token(token.nonce, bytes(256)), Token(token.nonce, b""), Token(bytes(32), token.signature)):
        with pytest.raises(RemoteError, match="signature is not valid"):
            later.verify(wrong)


def test_blinded_requests_differ_between_rounds_and_nodes() -> None:
    first, second = TokenClient(b"1" * SEED_BYTES), TokenClient(b"2" * SEED_BYTES)
    requests = {first.blind(PUBLIC, ID), first.blind(PUBLIC, b"l" * 32), second.blind(PUBLIC, ID)}
    assert len(requests) == 3


def test_seed_of_wrong_length_raises_value_error() -> None:
    with pytest.raises(ValueError, match="a seed has 32 bytes"):
        TokenClient(b"short")
