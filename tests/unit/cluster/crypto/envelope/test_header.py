"""The envelope header: round trip, and rejection of invalid headers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.crypto.envelope.header import EnvelopeKind, Header, format_header, parse_header
from appliance.common.errors import RemoteError

NUMBERS = st.integers(0, 2**62 - 1)


@st.composite
def _headers(draw: st.DrawFn) -> Header:
    kind = draw(st.sampled_from(EnvelopeKind))
    length = 0 if kind is EnvelopeKind.PROPOSED else draw(st.sampled_from([256, 384, 512]))
    return Header(
        kind=kind,
        term=draw(NUMBERS),
        round=draw(NUMBERS),
        key_id=draw(st.binary(min_size=32, max_size=32)),
        salt=draw(st.binary(min_size=16, max_size=16)),
        wrapped=draw(st.binary(min_size=length, max_size=length)),
    )


@given(header=_headers(), tail=st.binary(max_size=20))
def test_header_round_trips_with_and_without_trailing_bytes(header: Header, tail: bytes) -> None:
    formatted = format_header(header)
    assert len(formatted) == header.size
    assert parse_header(formatted) == header
    assert parse_header(formatted + tail) == header


@given(header=_headers(), data=st.data())
def test_truncated_header_is_rejected(header: Header, data: st.DataObject) -> None:
    formatted = format_header(header)
    with pytest.raises(RemoteError, match="truncated"):
        parse_header(formatted[: data.draw(st.integers(0, len(formatted) - 1))])


@given(content=st.binary(max_size=700))
def test_random_bytes_parse_or_raise_remote_error(content: bytes) -> None:
    for candidate in (content, b"p2pE\x01" + content):
        try:
            parsed = parse_header(candidate)
        except RemoteError:
            continue
        assert format_header(parsed) == candidate[: parsed.size]


@pytest.mark.parametrize(
    ("kind", "term", "key_id", "wrapped"),
    [
        (EnvelopeKind.PROPOSED, 0, bytes(32), bytes(256)),
        (EnvelopeKind.TO_LEADER, 0, bytes(32), b""),
        (EnvelopeKind.TO_LEADER, 2**62, bytes(32), bytes(256)),
        (EnvelopeKind.TO_LEADER, -1, bytes(32), bytes(256)),
        (EnvelopeKind.TO_LEADER, 0, bytes(31), bytes(256)),
    ],
)
def test_formatting_invalid_header_raises_value_error(
    kind: EnvelopeKind, term: int, key_id: bytes, wrapped: bytes
) -> None:
    with pytest.raises(ValueError, match=r"not allowed|out of range|wrong length"):
        format_header(Header(kind=kind, term=term, round=0, key_id=key_id, salt=bytes(16), wrapped=wrapped))
