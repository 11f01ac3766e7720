"""docs/internals/protocol.md names every field of every message."""

import re
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from appliance.protocol.base import wire_tag
from appliance.protocol.messages import LeaderStatement, MeshMessage, ToLeader, ToParticipant
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.operator_requests import CommittedChange, LegacyEntryPart, Request
from appliance.protocol.study import InitialModel

PAGE = (Path(__file__).parents[3] / "docs" / "internals" / "protocol.md").read_text(encoding="utf-8")
MESSAGES = [
    *(kind for union in (MeshMessage, LeaderStatement, ToLeader, ToParticipant, Request) for kind in get_args(union)),
    *(CommittedChange, LegacyEntryPart),
]


def _rows(first: str) -> str:
    """Return the page's table rows whose first cell contains ``first``."""
    return "\n".join(re.findall(rf"^\|[^|]*{re.escape(first)}[^|]*\|.*$", PAGE, re.MULTILINE))


@pytest.mark.parametrize("kind", MESSAGES, ids=wire_tag)
def test_protocol_page_documents_every_message_field(kind: type[msgspec.Struct]) -> None:
    common = _rows("Type").partition("Fields, after ")[2] if kind in get_args(LeaderStatement) else ""
    _assert_fields_documented(kind, _rows(f"`{wire_tag(kind)}`") + common)


def test_protocol_page_documents_fields_of_nested_structs() -> None:
    _assert_fields_documented(InitialModel, _rows("`StartStudy`"))
    _assert_fields_documented(Metrics, _rows(" metrics "))
    _assert_fields_documented(GlobalModel, re.sub(r"(?s).*\*\*`GlobalModel`\*\*(.*?)\n## .*", r"\1", PAGE))


def _assert_fields_documented(kind: type[msgspec.Struct], text: str) -> None:
    assert text
    assert [name for name in kind.__struct_fields__ if not re.search(rf"\b{name}\b", text)] == []
