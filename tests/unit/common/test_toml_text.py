"""TOML that is generated, or advised in a message, parses to what it was made from."""

import tomllib

import pytest

from appliance.common.invisible_characters import is_visible
from appliance.common.toml_text import format_setting, format_value


@pytest.mark.parametrize("text", ["", "a.b", 'say "hi"', "C:\\data", "\x1b[2J\n\x7f\x85", "a\u202eb", "größe"])
def test_any_text_survives_as_a_key_and_a_value_on_one_visible_line(text):
    setting = format_setting(("values", text), {text: [text, 1e-5, True]})
    assert tomllib.loads(setting) == {"values": {text: {text: [text, 1e-5, True]}}}
    assert is_visible(setting)


def test_quotes_and_backslashes_have_their_short_escapes():
    assert format_value('"\\') == r'"\"\\"'
