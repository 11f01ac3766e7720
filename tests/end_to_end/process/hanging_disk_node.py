"""``p2pfl-node`` whose fsync does not return while the file in ``HANG_FILE`` exists."""

import os
import runpy
import time


def _held(sync):
    def call(fd):
        while os.path.exists(os.environ["HANG_FILE"]):
            time.sleep(0.05)
        sync(fd)

    return call


if __name__ == "__main__":
    os.fsync = _held(os.fsync)
    os.fdatasync = _held(os.fdatasync)
    runpy.run_module("appliance.cli.main", run_name="__main__")
