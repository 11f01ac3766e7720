"""What a bundled script and its trainer exchange, so that the script can yield to another study between rounds."""

import os
import time
from pathlib import Path
from typing import Any

import msgspec

from appliance.protocol.model_metadata import FINAL_EVALUATION
from appliance.site.client import Site
from appliance.site.order_source import POLL_TIMEOUT_S
from appliance.site.work import Result, Work
from appliance.site.work_orders import SiteInfo
from appliance.system.checksummed import read_or_default
from appliance.system.files import state_errors

RESTARTABLE_VARIABLE = "P2PFL_RESTARTABLE"
"""The file that a script creates if a restart between rounds loses nothing. Only the trainer sets it."""
YIELDED_MAGIC = b"p2pfl-node yielded script 1\n"


def declare_restartable() -> None:
    """Let the trainer end this script as soon as another study has work. Raises StateError."""
    if location := os.environ.get(RESTARTABLE_VARIABLE):
        with state_errors("write", Path(location)):
            Path(location).touch()


def yielded_path(checkpoints: Path, study: str) -> Path:
    """Return a file that exists from a script's yield until it has work again, and holds one of its orders."""
    return checkpoints / f"{study}.yielded"


class FinalWork(Work):
    """The evaluation of a finished study's latest model, which restores a script's state. Its result is not sent."""

    def _send(self, _result: Result) -> bool:
        return False


def find_final_order(site: Site, checkpoints: Path, study: str) -> dict[str, Any] | None:
    """Return the order of a ``FinalWork`` if the study has finished since the script yielded; otherwise None."""
    path = yielded_path(checkpoints, study)
    order: dict[str, Any] | None = read_or_default(None, path, YIELDED_MAGIC, msgspec.json.decode)
    if order is None:
        return None

    info = wait_for_studies(site)
    final = info.final_models.get(study)
    if final is None:
        return None

    order.update(kind=FINAL_EVALUATION, base=final.digest, started_at=final.started_at, study_round=0, site=info.name)
    order["amendments"] = msgspec.to_builtins(final.amendments)
    return order


def wait_for_studies(site: Site) -> SiteInfo:
    """Return the site's information once the node knows its studies."""

    def request() -> SiteInfo | None:
        info = msgspec.json.decode(site.ask("GET", "/v1/site"), type=SiteInfo)
        if info.studies is None:
            time.sleep(POLL_TIMEOUT_S)
            return None
        return info

    return site._connection.wait_for(request)
