"""Runs a script of this directory, records its events, and sends it SIGKILL at the planned ones.

Usage: python launch.py SCRIPT RECORDS

Each process has a directory RECORDS/SITE-RANK. Its ``plan.json`` lists the kills, each as a phase and the number of an
event in that phase, counted across restarts. ``events`` gets a line for each event, and ``kills`` one for each kill.
"""

import json
import os
import re
import runpy
import signal
import sys
from pathlib import Path

import torch
from torch.nn.modules.module import register_module_forward_hook
from torch.optim.optimizer import register_optimizer_step_post_hook

from appliance.site.connection import Connection


class Recorder:
    def __init__(self, directory):
        self._plan = json.loads((directory / "plan.json").read_text())
        self._events = (directory / "events").open("a+", buffering=1)
        self._kills = (directory / "kills").open("a+", buffering=1)

    def record(self, phase):
        self._events.write(f"{phase}\n")
        due = [number for planned, number in self._plan if planned == phase and number < _count(self._events, phase)]
        if len(due) > _count(self._kills, phase):
            self._kills.write(f"{phase} {os.getpid()}\n")
            os.kill(os.getpid(), signal.SIGKILL)


def _count(file, phase):
    file.seek(0)
    return file.read().split().count(phase)


def watch_computation(recorder):
    def on_forward(module, *_):
        if isinstance(module, torch.nn.Linear) and not torch.is_grad_enabled():
            recorder.record("evaluation")

    register_module_forward_hook(on_forward)
    register_optimizer_step_post_hook(lambda *_: recorder.record("training"))


def watch_files(recorder):
    """Record the writing and the renaming of the script's checkpoints, and of the kept state."""
    directories = (os.getcwd(), os.environ.get("P2PFL_CHECKPOINTS", os.getcwd()))

    def on_audit(event, arguments):
        is_writing = event == "open" and arguments[2] & os.O_CREAT
        if (is_writing or event == "os.rename") and os.path.abspath(str(arguments[0])).startswith(directories):
            recorder.record("saving")

    sys.addaudithook(on_audit)


def watch_submissions(recorder):
    """Record the moments before and after the node gets an update."""
    ask = Connection.ask

    def recording_ask(connection, method, path, *arguments, **keywords):
        if "/update" not in path:
            return ask(connection, method, path, *arguments, **keywords)

        recorder.record("submitting")
        response = ask(connection, method, path, *arguments, **keywords)
        recorder.record("submitting")
        return response

    Connection.ask = recording_ask


def main():
    script, records = sys.argv[1:]
    site = re.findall(r"/node(\d)/", os.environ["P2PFL_SITE"])[-1]
    recorder = Recorder(Path(records, f"{site}-{os.environ.get('RANK', '0')}"))
    recorder.record("start")
    watch_computation(recorder)
    watch_files(recorder)
    watch_submissions(recorder)

    torch.set_num_threads(1)
    sys.argv = [str(Path(__file__).with_name(script)), site]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
