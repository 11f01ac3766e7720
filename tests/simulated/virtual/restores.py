"""Backups and restores of virtual nodes."""

import re
import shutil
from pathlib import Path

from appliance.backup.contents import ASIDE_PREFIX
from appliance.backup.stored_paths import is_backed_up
from appliance.common.ids import NodeName
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.node.proposals.store import mark_as_restored
from appliance.protocol.operator_requests import Promote
from appliance.trainer.process.analysis_session import RECORDS_DIR
from tests.simulated.virtual.cluster import Cluster


def can_restore(cluster: Cluster, site: NodeName) -> bool:
    """Return whether a site is a voter, no restore is in progress, and others have the latest models."""
    views = [node.members() for node in cluster.up.values() if node._core.is_member]
    heads = [lineage[-1] for lineage in cluster.invariants.lineages.values() if lineage]
    states = (state for node in cluster.up.values() for state in node._core.studies.by_name.values())
    heads += [state.initial for state in states if state.lineage.head is None and state.started_by == site]
    is_starting_study = site in cluster.up and any(cluster[site]._core.retention.pinned.values())
    return (
        bool(views)
        and not is_starting_study
        and all(site in view.voters and not view.learners for view in views)
        and not any((state / RESTORED_MARKER).exists() for state in cluster.state_dirs.values())
        and all(any(cluster.has_model(other, head) for other in views[0].voters.keys() - {site}) for head in heads)
    )


async def restore(cluster: Cluster, site: NodeName, backup: Path, learner_s: float = 0.0) -> None:
    """Restart a site from a copy of its state directory. It asks for no promotion in the first ``learner_s``."""
    if site in cluster.processes:
        cluster.kill(site)
    models = (cluster.state_dirs[site] / "models").glob("*.safetensors")
    cluster.invariants.lost_models |= {(site, f"sha256:{path.stem}") for path in models}
    cluster.observer.finished.pop(site, None)
    replaced = cluster.state_dirs[site]
    cluster.state_dirs[site] = state = cluster.copy(site, backup)
    for path in state.iterdir():
        if not is_backed_up("state", path.name):
            (shutil.rmtree if path.is_dir() else Path.unlink)(path)
    _restore_analysis_records(backup / "trainer", replaced / "trainer", state / "trainer")
    (state / RESTORED_MARKER).touch()
    mark_as_restored(state)
    cluster.full_disks.discard(site)
    cluster.start(site)
    await cluster.until(lambda: site in cluster.up)
    handler, end = cluster[site]._dispatcher.handlers.membership, cluster.loop.time() + learner_s
    send = handler._send
    handler._send = lambda id_, change: (change == Promote() and cluster.loop.time() < end) or send(id_, change)


def _restore_analysis_records(backup: Path, replaced: Path, trainer: Path) -> None:
    """Install the backup's records of the rows that analyses have used, and move the replaced ones aside."""
    earlier = sorted(replaced.glob(f"{ASIDE_PREFIX}*"))
    targets = {path: trainer / path.name for path in earlier}
    targets[replaced / RECORDS_DIR] = trainer / f"{ASIDE_PREFIX}{len(earlier):03}" / RECORDS_DIR
    targets[backup / RECORDS_DIR] = trainer / RECORDS_DIR
    for source, target in targets.items():
        if source.exists():
            shutil.copytree(source, target)


def put_back_analysis_records(cluster: Cluster) -> None:
    """Follow the remedy of each site whose status asks for a record that a restore has moved aside."""
    for site, node in cluster.up.items():
        trainer = cluster.state_dirs[site] / "trainer"
        if not any(trainer.glob(f"{ASIDE_PREFIX}*/{RECORDS_DIR}")):
            continue  # building a status is slow
        faults = node.status().faults
        for record in re.findall(rf"({RECORDS_DIR}/\w+\.json).*put it back", "\n".join(faults)):
            # After several restores, a later directory may hold only the older record from a backup.
            if copies := sorted(trainer.glob(f"{ASIDE_PREFIX}*/{record}")):
                (trainer / RECORDS_DIR).mkdir(exist_ok=True)
                shutil.copy2(max(copies, key=lambda path: path.stat().st_mtime_ns), trainer / record)


def is_demoted(cluster: Cluster, site: NodeName) -> bool:
    return any(site in node._core.studies.member_requests.demoted for node in cluster.up.values())


def is_restoring(cluster: Cluster, site: NodeName) -> bool:
    return (cluster.state_dirs[site] / RESTORED_MARKER).exists() or is_demoted(cluster, site)
