"""Runs each round as a Slurm job on a host that can't reach the node: submitter.py SHARED_DIRECTORY SHARD SHARDS.

Run it on the node's host. It exchanges files with job.py through a directory of its own, which the compute hosts see
under the same path. Set the partition, account and time limit with SBATCH_PARTITION and the like.
"""

import contextlib
import hashlib
import json
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from p2pfl_node import NodeGoneError, Site, Work

POLL_S = 2.0
INITIAL_MODEL = {"coef": np.zeros((64, 10), np.float32), "intercept": np.zeros(10, np.float32)}

shared, job_arguments = Path(sys.argv[1]).resolve(), sys.argv[2:]


def slurm(*command: str) -> str:
    result = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True)  # noqa: S603 - no shell is used
    return result.stdout.strip()


def job_directory(work: Work) -> Path:
    """Return the same directory for the same work, so that a job outlasts a restart of the node or of this program."""
    order = {key: value for key, value in work.order.items() if key not in ("number", "round")}
    digest = hashlib.sha256(json.dumps([str(shared), order], sort_keys=True).encode()).hexdigest()
    return shared / f"p2pfl-{digest[:16]}"


def submit_job(work: Work, directory: Path) -> str:
    """Return the ID of the work's job, which is submitted unless it exists."""
    if not (directory / "job-id").exists():
        directory.mkdir(parents=True, exist_ok=True)
        save_file(work.weights, directory / "base.safetensors")
        (directory / "work.json").write_text(json.dumps({"epochs": work.epochs, "study": work.study}))
        shutil.copy(Path(__file__).with_name("job.py"), directory)
        command = shlex.join([sys.executable, "job.py", *job_arguments])
        options = f"--job-name={directory.name}", f"--chdir={directory}", f"--output={shared}/slurm-%j.out"
        job_id = slurm("sbatch", "--parsable", *options, "--wrap", command)
        (directory / "job-id").write_text(job_id)
        print(f"round {work.study_round} ({work.kind}): submitted job {job_id}", flush=True)
    return (directory / "job-id").read_text()


def job_state(directory: Path) -> str:
    """Return a state such as PENDING or RUNNING; empty once the job has ended."""
    try:
        return slurm("squeue", "--noheader", "--format=%T", f"--name={directory.name}")
    except subprocess.CalledProcessError:  # the controller may be restarting
        return "UNKNOWN"


def discard(directory: Path) -> None:
    with contextlib.suppress(subprocess.CalledProcessError):
        slurm("scancel", f"--name={directory.name}")
    shutil.rmtree(directory, ignore_errors=True)


def run(site: Site, work: Work) -> None:
    directory = job_directory(work)
    for obsolete in set(shared.glob("p2pfl-" + "[0-9a-f]" * 16)) - {directory}:
        discard(obsolete)
    job_id, ending, is_declared = submit_job(work, directory), "", False
    while True:
        state = "" if ending else job_state(directory)
        if (state == "PENDING") != is_declared:
            with contextlib.suppress(NodeGoneError):
                site.expect_job(0 if is_declared else work.study["rounds"]["deadline_s"], job_id)
                is_declared = not is_declared
        if not state:
            break
        time.sleep(POLL_S)
        ending = work.progress(0)
    if ending == "pause":  # the node will request this work again, so the job keeps its place in the queue
        return
    if not ending and (directory / "result.json").exists():
        result = json.loads((directory / "result.json").read_text())
        if not work.submit((directory / "trained.safetensors").read_bytes(), **result):
            return
    elif not ending:
        work.fail(f"Slurm job {job_id} ended without a result; see {shared}/slurm-{job_id}.out")
    discard(directory)


with Site() as site:
    for work in site.work(first=INITIAL_MODEL):
        run(site, work)
