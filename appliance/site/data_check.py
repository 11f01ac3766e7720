"""Lets the trainer look at the dataset before a script begins a work, and restart the script if the data has changed.

The script creates a file, and waits until the trainer removes it. The processes of a launcher inherit no socket.
"""

import os
import time
from pathlib import Path

from appliance.system.files import state_errors

DATA_CHECK_VARIABLE = "P2PFL_DATA_CHECK"
"""The path of that file. Only the trainer sets it."""
POLL_INTERVAL_S = 0.02


def await_data_check() -> None:
    """Return once the script may continue. Call it only while a restart would lose nothing. Raises StateError."""
    location = os.environ.get(DATA_CHECK_VARIABLE)
    if not location:
        return

    request = Path(location)
    with state_errors("write", request):
        request.touch()
    while request.exists():  # a program never outlasts its trainer
        time.sleep(POLL_INTERVAL_S)
