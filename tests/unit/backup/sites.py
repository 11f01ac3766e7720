"""A stopped site with every kind of file, and the commands that back it up and restore it."""

from pathlib import Path

from click.testing import CliRunner

from appliance.backup.stored_paths import find_stored_path, has_rows_below
from appliance.cli.main import main
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.hard_state import HardState
from appliance.config.config import load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.trainer.process.analysis_session import RECORDS_DIR

KEPT = ("models/a.safetensors", "evidence", "judgements", "trainer/own/s.json", "trainer/local-layers/s/index")
KEPT += (f"trainer/{RECORDS_DIR}/s.json",)
LEFT_OUT = ("tokens.seed", "locks/locks", "update/update", "arriving/a", "trainer/checkpoint/a", "trainer/rows.csv")


def create_sites(directory: Path) -> list[Path]:
    files = create_cluster(directory, ClusterPlan(nodes=3))
    for file in files:
        state = load(file).state
        with ConsensusLog(state / "consensus") as log:
            log.save(HardState(1), None, None, ())
        for path in (*(state / name for name in (*KEPT, *LEFT_OUT)), file.parent / "approved" / "0a"):
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            path.write_text(f"content of {path.name}")
    return files


def run(command: str, config: Path, *arguments: object, status: int = 0) -> str:
    result = CliRunner().invoke(main, [command, "--config", str(config), *map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == status, result.output
    return " ".join(result.output.split())


def tree(directory: Path) -> dict[str, bytes | None]:
    return {str(p.relative_to(directory)): p.read_bytes() if p.is_file() else None for p in directory.rglob("*")}


def find_unlisted(paths):
    """Return the paths, relative to a state directory, that the table lacks, except temporary and quarantined files."""
    unlisted = []
    for path in map(str, paths):
        name = path if path.split("/")[0] == "trainer" else f"state/{path}"
        is_listed = find_stored_path(name) or has_rows_below(name)
        if not is_listed and "/." not in name and ".unreadable" not in name:
            unlisted.append(path)
    return unlisted
