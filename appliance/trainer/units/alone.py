"""Serves the dataset of a script that no study has started, on the socket that is this process's standard input."""

import os
import socket
import sys
from collections.abc import Mapping
from typing import get_args

import msgspec

from appliance.common.errors import OperatorError
from appliance.protocol.privacy_unit import find_script_unit
from appliance.protocol.settings import Data, ScriptUnit
from appliance.site.channel_messages import Refusal
from appliance.trainer.units.server import UnitServer, serve

_KEYS = {
    "P2PFL_HELD_OUT": "held_out",
    "P2PFL_PRIVACY_UNIT": "privacy_unit",
    "P2PFL_ID": "id",
    "P2PFL_LABELS": "labels",
    "P2PFL_DECIMAL": "decimal",
    "P2PFL_DATE_FORMAT": "date_format",
}
_UNDECLARED = (
    "a script that runs alone gets its records from the dataset in P2PFL_DATA; set that, and either P2PFL_ID to the "
    f"column of persons, or P2PFL_PRIVACY_UNIT to one of {', '.join(get_args(ScriptUnit))}"
)


def read_declaration(variables: Mapping[str, str]) -> Data:
    """Return the dataset that the variables declare. ``P2PFL_DATA`` is like ``--data``. Raises OperatorError."""
    settings = {key: variables[name] for name, key in _KEYS.items() if variables.get(name)}
    location = variables.get("P2PFL_DATA", "")
    source, separator, path = location.partition(":")
    if separator and source in ("table", "images"):
        settings.update(source=source, path=path)
    elif location:
        settings.update(path=location)

    try:
        data = msgspec.convert(settings, Data, dec_hook=lambda kind, value: kind(value))
    except msgspec.ValidationError:
        raise OperatorError(_UNDECLARED) from None
    if data.path is None or find_script_unit(data) is None:
        raise OperatorError(_UNDECLARED)
    return data


def main() -> None:
    with socket.socket(fileno=sys.stdin.fileno()) as channel:
        try:
            server = UnitServer(read_declaration(os.environ), "P2PFL_DATA", ledger=None)
        except OperatorError as error:
            refusal = Refusal(reason=str(error), why="task")
            serve(channel, lambda _: refusal)
        else:
            serve(channel, server.answer)


if __name__ == "__main__":
    main()
