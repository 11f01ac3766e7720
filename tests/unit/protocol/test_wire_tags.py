"""Class names are not part of any format."""

import ast
import inspect
from typing import get_args

from appliance.protocol.log_entries import EntryPayload
from appliance.protocol.messages import LeaderStatement, MeshMessage, ToLeader, ToParticipant
from appliance.protocol.operator_requests import Change, Request


def test_each_struct_on_the_wire_declares_a_literal_tag():
    unions = (MeshMessage, LeaderStatement, ToLeader, ToParticipant, Request, Change, EntryPayload)
    structs = {(inspect.getmodule(kind), kind.__name__) for union in unions for kind in get_args(union)}
    modules = {module for module, _ in structs}
    declared = {
        (module, node.name)
        for module in modules
        for node in ast.parse(inspect.getsource(module)).body
        if isinstance(node, ast.ClassDef)
        for keyword in node.keywords
        if keyword.arg == "tag" and isinstance(ast.literal_eval(keyword.value), str)
    }
    assert structs <= declared
