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
JOB_DIRECTORY_PATTERN = "p2pfl-" + "[0-9a-f]" * 16
INITIAL_MODEL = {"coef": np.zeros((64, 10), np.float32), "intercept": np.zeros(10, np.float32)}

shared = Path(sys.argv[1]).resolve()
job_arguments = sys.argv[2:]


def slurm(*command: str) -> str:
    result = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True)  # noqa: S603 - no shell is used
    return result.stdout.strip()


def job_directory(work: Work) -> Path:
    """Return the same directory for the same work, so that a job outlasts a restart of the node or of this program."""
    order = {key: value for key, value in work.order.items() if key not in ("number", "round")}
    identity = json.dumps([str(shared), order], sort_keys=True)
    digest = hashlib.sha256(identity.encode()).hexdigest()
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


def wait_for_job(site: Site, work: Work, directory: Path, job_id: str) -> str:
    """Wait until the job ends, and return "". If the node ends the work first, return its reason, such as "pause".

    While the job is queued, it is declared to the node, so that the round waits for this site.
    """
    ending = ""
    is_declared = False
    while True:
        state = "" if ending else job_state(directory)
        is_queued = state == "PENDING"
        with contextlib.suppress(NodeGoneError):
            if is_queued and not is_declared:
                site.expect_job(timeout_s=work.study["rounds"]["deadline_s"], name=job_id)
            elif is_declared and not is_queued:
                site.expect_job(timeout_s=0, name=job_id)  # withdraws the declaration
            is_declared = is_queued

        if not state:
            return ending
        time.sleep(POLL_S)
        ending = work.progress(0)


def run(site: Site, work: Work) -> None:
    directory = job_directory(work)
    for obsolete in set(shared.glob(JOB_DIRECTORY_PATTERN)) - {directory}:
        discard(obsolete)

    job_id = submit_job(work, directory)
    ending = wait_for_job(site, work, directory, job_id)
    if ending == "pause":  # the node will request this work again, so the job keeps its place in the queue
        return
    if ending:
        discard(directory)
        return

    result_file = directory / "result.json"
    if not result_file.exists():
        work.fail(f"Slurm job {job_id} ended without a result; see {shared}/slurm-{job_id}.out")
        discard(directory)
        return

    result = json.loads(result_file.read_text())
    weights = (directory / "trained.safetensors").read_bytes()
    is_accepted = work.submit(weights, **result)
    if is_accepted:
        discard(directory)


with Site() as site:
    for work in site.work(initial=INITIAL_MODEL):
        run(site, work)
