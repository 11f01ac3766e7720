"""A real Slurm cluster with one compute host, on the loopback interface of its own network namespace."""

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.end_to_end.process.waiting import until

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "unshare", "nsenter", "ip")
CONFIG = """
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
AuthInfo=socket={home}/munge.sock
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/slurmd.pid
ProctrackType=proctrack/pgid
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
NodeName=localhost NodeAddr=127.0.0.1 CPUs=1
PartitionName=batch Nodes=localhost Default=YES
"""
# Without a second address, getaddrinfo takes IPv4 for unconfigured.
NETWORK = "hostname localhost && ip link set lo up && ip address add 127.0.0.2/8 dev lo && echo && exec sleep infinity"


class Slurm:
    """``prefix`` makes a command a client of this cluster."""

    def __init__(self, home: Path, namespace_pid: int) -> None:
        self.prefix = ["nsenter", f"--target={namespace_pid}", "--net", "--uts", "env", f"SLURM_CONF={home}/slurm.conf"]

    def run(self, *command) -> str:
        done = subprocess.run([*self.prefix, *command], capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()


@contextlib.contextmanager
def running_slurm(log_path: Path, hidden: Path) -> Iterator[Slurm]:
    """Start the daemons. On the compute host, the directory ``hidden`` is empty."""
    with contextlib.ExitStack() as stack:
        # Not in pytest's directory, because the paths of Slurm's sockets must be short.
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="slurm")))
        log = stack.enter_context(log_path.open("wb"))

        def start(*command, stdout=log):
            process = stack.enter_context(subprocess.Popen(command, stdout=stdout, stderr=log))
            stack.callback(process.kill)
            return process

        (home / "slurm.conf").write_text(CONFIG.format(home=home))
        (home / "munge.key").write_bytes(os.urandom(128))
        (home / "munge.key").chmod(0o600)
        home.chmod(0o755)
        namespace = start("unshare", "--net", "--uts", "sh", "-c", NETWORK, stdout=subprocess.PIPE)
        assert namespace.stdout.readline(), log_path.read_text()
        slurm = Slurm(home, namespace.pid)
        files = {"socket": "munge.sock", "key-file": "munge.key", "pid-file": "munge.pid", "seed-file": "munge.seed"}
        start(*slurm.prefix, "munged", "--foreground", *(f"--{option}={home / name}" for option, name in files.items()))
        until((home / "munge.sock").exists, "munged listens")
        # In a PID namespace, a daemon's children and jobs end with it.
        contained = *slurm.prefix, "unshare", "--pid", "--kill-child", "--mount-proc"
        start(*contained, "slurmctld", "-D")
        start(*contained, "sh", "-c", 'mount -t tmpfs none "$0" && exec slurmd -D', hidden)
        until(lambda: slurm.run("sinfo", "--noheader", "--format=%T") == "idle", "Slurm is ready", every_s=0.5)
        yield slurm
