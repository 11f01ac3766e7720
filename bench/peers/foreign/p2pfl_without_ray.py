"""Runs ``p2pfl_node`` without Ray, which p2pfl starts on import unless it is disabled."""

import runpy

from p2pfl.settings import Settings

if __name__ == "__main__":
    Settings.general.DISABLE_RAY = True
    runpy.run_module("bench.peers.foreign.p2pfl_node", run_name="__main__", alter_sys=True)
