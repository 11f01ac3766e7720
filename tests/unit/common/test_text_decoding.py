"""Decoding of a user's text file."""

import pytest

from appliance.common.text_decoding import decode_text, is_supported_encoding


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_text_is_decoded_without_its_byte_order_mark(encoding):
    decoded = decode_text("# für die Größe\nnumpy\n".encode(encoding))
    assert decoded.text == "# für die Größe\nnumpy\n"
    assert decoded.is_unicode == (encoding != "cp1252")


def test_binary_content_is_an_error():
    with pytest.raises(UnicodeError):
        decode_text(bytes(range(256)))


@pytest.mark.parametrize("name", ["", "ansi?", "base64", "a\0", "utf7", "ISO-2022-JP"])
def test_unknown_or_stateful_encoding_is_not_supported(name):
    assert not is_supported_encoding(name)
