"""The environment variables of a program."""

import json
import os
from pathlib import Path

from appliance.protocol.study import Study
from appliance.site.order_source import STUDY_VARIABLE
from appliance.trainer.programs import bootstrap
from appliance.trainer.programs.site_settings import SiteSettings

_UNINHERITED_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "PYTHONPATH", "P2PFL_CONFIG", "P2PFL_DATA")


def inherited_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name not in _UNINHERITED_VARIABLES}


def program_environment(study: Study, site: SiteSettings, code: Path, scratch: Path, socket: Path) -> dict[str, str]:
    setup = bootstrap.Setup(code=str(code), scratch=str(scratch), python=site.python, node_config=site.node_config)
    environment = {
        "OMP_NUM_THREADS": str(site.machine.threads),  # an inherited value takes precedence
        **inherited_environment(),
        "PYTHONPATH": str(scratch / "lib"),
        "PYTHONUNBUFFERED": "1",
        "P2PFL_SITE": str(socket.absolute()),
        STUDY_VARIABLE: f"{study.name}@{study.digest}",
        bootstrap.SETUP_VARIABLE: json.dumps(setup),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "FLWR_HOME": str(scratch / "flwr"),
    }

    if site.data.path:
        environment["P2PFL_DATA"] = str(site.data.path.absolute())
    if site.machine.device == "cpu":
        environment["CUDA_VISIBLE_DEVICES"] = ""
    return environment
