"""Class names are not part of any format."""

import ast
from pathlib import Path
from typing import get_args

from appliance.protocol.log_entries import EntryPayload
from appliance.protocol.messages import LeaderStatement, MeshMessage, ToLeader, ToParticipant
from appliance.protocol.operator_requests import Change, Request

SOURCE = Path(__file__).parents[3] / "appliance"


def test_each_struct_on_the_wire_declares_a_literal_tag():
    declared = {
        (".".join(file.relative_to(SOURCE.parent).with_suffix("").parts), node.name)
        for file in SOURCE.rglob("*.py")
        if "tag=" in file.read_text()
        for node in ast.parse(file.read_text()).body
        if isinstance(node, ast.ClassDef)
        for keyword in node.keywords
        if keyword.arg == "tag" and isinstance(ast.literal_eval(keyword.value), str)
    }
    unions = (MeshMessage, LeaderStatement, ToLeader, ToParticipant, Request, Change, EntryPayload)
    assert {(kind.__module__, kind.__name__) for union in unions for kind in get_args(union)} <= declared
