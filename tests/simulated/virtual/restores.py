"""Backups and restores of virtual nodes."""

import contextlib
import shutil
from pathlib import Path
from types import SimpleNamespace

from appliance.backup.restoration import Outcome, Restoration
from appliance.backup.stored_paths import is_backed_up
from appliance.common.ids import NodeName
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.protocol.operator_requests import Promote
from tests.simulated.virtual.cluster import Cluster


class _DirectoryRestoration(Restoration):
    """The product's restore on the same machine, from a copy of the state directory instead of an archive."""

    def __init__(self, backup: Path, state: Path) -> None:
        self._sources = {"state": backup, "trainer": backup / "trainer"}
        self._file = state.parent / "node.toml"
        self._manifest = SimpleNamespace(items={})
        self._outcome = Outcome(state=state, trainer=state / "trainer", kept_configuration=True)

    def _make_directory(self, path, name):
        path.mkdir(exist_ok=True)

    @contextlib.contextmanager
    def _unpack(self, area, target):
        staged = target / ".restore"
        staged.mkdir()
        for path in self._sources[area].glob("*"):
            if is_backed_up(area, path.name):
                copy = shutil.copytree if path.is_dir() else shutil.copy2
                copy(path, staged / path.name)
        yield staged
        shutil.rmtree(staged)


async def restore(cluster: Cluster, site: NodeName, backup: Path, learner_s: float = 0.0) -> None:
    """Restart a site from a copy of its state directory. It asks for no promotion in the first ``learner_s``."""
    if site in cluster.processes:
        cluster.kill(site)
    models = (cluster.state_dirs[site] / "models").glob("*.safetensors")
    cluster.invariants.lost_models |= {(site, f"sha256:{path.stem}") for path in models}
    cluster.observer.finished.pop(site, None)
    cluster.full_disks.discard(site)
    cluster.state_dirs[site] = state = cluster.copy(site)
    _DirectoryRestoration(backup, state).run(cluster.wall_time().timestamp())
    cluster.start(site)
    await cluster.until(lambda: site in cluster.up)
    handler, end = cluster[site]._dispatcher.handlers.membership, cluster.loop.time() + learner_s
    send = handler._send
    handler._send = lambda id_, change: (change == Promote() and cluster.loop.time() < end) or send(id_, change)


def is_demoted(cluster: Cluster, site: NodeName) -> bool:
    return any(site in node._core.studies.member_requests.demoted for node in cluster.up.values())


def is_restoring(cluster: Cluster, site: NodeName) -> bool:
    return (cluster.state_dirs[site] / RESTORED_MARKER).exists() or is_demoted(cluster, site)
