"""``p2pfl-node`` whose fsync does not return while the file in ``HANG_FILE`` exists, for paths with its text."""

import os
import runpy
import time
from pathlib import Path


def _is_held(fd):
    try:
        text = Path(os.environ["HANG_FILE"]).read_text()
    except FileNotFoundError:
        return False
    return text in os.readlink(f"/proc/self/fd/{fd}")


def _held(sync):
    def call(fd):
        while _is_held(fd):
            time.sleep(0.05)
        sync(fd)

    return call


if __name__ == "__main__":
    os.fsync = _held(os.fsync)
    os.fdatasync = _held(os.fdatasync)
    runpy.run_module("appliance.cli.main", run_name="__main__")
