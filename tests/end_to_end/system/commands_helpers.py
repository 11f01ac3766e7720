"""What ``test_commands.py`` shares with other tests."""

import json
import shlex
from typing import NamedTuple

from tests.end_to_end.system.trainer_helpers import TRAINER_STATE

PEER_CONFIG = "/home/peer/c/node0/node.toml"
WORK = "/root/my work: 100%"
MARKER = f"{TRAINER_STATE}/ran.json"

STUDY = """
name = "{name}"
[task]
data = "{data}"
{task}
[rounds]
last = 2
quorum = 1
interval_s = 0.0
watch = "loss"
[delivery]
window_s = 0.0
[privacy]
exchange = "sealed"
trusted_sites = true
"""


class Outcome(NamedTuple):
    status: int
    output: str


class Machine:
    """Root works in a private directory, with the umask of a hardened system."""

    def __init__(self, guest):
        self.guest = guest

    def attempt(self, script, user="root"):
        prefix = {
            "root": f"umask 077; export FROM_ROOT=yes; cd '{WORK}'",
            "peer": f"export P2PFL_CONFIG={PEER_CONFIG}; cd",
            "analyst": "cd",
        }[user]
        command = shlex.join(["runuser", "-u", user, "--", "bash", "-ec", f"{prefix}\n{script}"])
        output, _, status = self.guest.run(f'set +e; {command} 2>&1 </dev/null; echo "@$?"').rpartition("@")
        return Outcome(int(status), output)

    def run(self, script, user="root"):
        outcome = self.attempt(script, user)
        assert outcome.status == 0, outcome.output
        return outcome.output

    def fail(self, script, user="root"):
        outcome = self.attempt(script, user)
        assert outcome.status == 1, outcome.output
        assert "Traceback" not in outcome.output
        return outcome.output

    def write(self, path, text, user="root"):
        self.run(f"mkdir -p $(dirname {path}); cat >{path} <<'END'\n{text}\nEND", user)

    def draft(self, name, task, *, code=None, data="digits", user="root"):
        """Write NAME.toml. ``code`` is main.py of its bundle."""
        options = ""
        if code is not None:
            self.write(f"{name}-source/main.py", code, user)
            options = f"--bundle {name}-source"
        self.write("draft.toml", STUDY.format(name="draft", data=data, task=task), user)
        self.run(f"p2pfl-node study new {name} --from draft.toml {options}", user)

    def take_probe(self):
        """Return what the probe has seen, or None if it has not run."""
        return json.loads(self.run(f"cat {MARKER} 2>/dev/null || echo null; rm -f {MARKER}"))

    def leftovers(self):
        files = "find /run/systemd /run/systemd/system /var/cache -maxdepth 1 -name 'p2pfl-job-*'"
        return self.run(f"{files}; systemctl list-units --state=active,deactivating --no-legend 'p2pfl-job-*'")
