"""Measures one step in this process, with the release on the path: ``arrow FILE``, ``load FILE``, or a command."""

import importlib
import json
import sys
import time
import tomllib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
import pyarrow.csv

CONFIG = Path("cluster/node0/node.toml")
RESULT = Path("step.json")


def memory_gb(field: str, process: int | str = "self") -> float:
    """Return a field of proc_pid_status(5), such as VmRSS."""
    _, _, rest = Path(f"/proc/{process}/status").read_text().partition(f"{field}:")
    return int(rest.split()[0]) * 1024 / 1e9


def _prepare_load(table: Path) -> Callable[[], object]:
    """Return what the trainer does before its first round."""
    from appliance.cli.trainer import _create_session  # noqa: PLC0415 - only a load needs the trainer
    from appliance.config.config import load  # noqa: PLC0415 - as above
    from appliance.protocol.settings import Data  # noqa: PLC0415 - as above
    from appliance.protocol.study import Study  # noqa: PLC0415 - as above
    from appliance.site.work_orders import WorkOrder  # noqa: PLC0415 - as above
    from appliance.trainer.evaluation.sample_history import SampleHistory  # noqa: PLC0415 - as above
    from appliance.trainer.process.dataset_watch import DatasetWatch  # noqa: PLC0415 - as above
    from appliance.trainer.process.study_session import Session  # noqa: PLC0415 - as above

    importlib.import_module("appliance.trainer.trees.trainer")
    config = msgspec.structs.replace(load(CONFIG), data={"table": Data("table", table)})
    config = msgspec.structs.replace(config, trainer=msgspec.structs.replace(config.trainer, threads=1))
    study = msgspec.convert(tomllib.loads(Path("risk.toml").read_text()), Study)
    order = WorkOrder("describe", 1, study.digest, study, started_at=1.0)
    folder = Path(table.stem).absolute()
    folder.mkdir(exist_ok=True)

    def load_table() -> Session:
        SampleHistory(folder, study).begin(order)
        watch = DatasetWatch("table", lambda: config.data, trainer_dir=folder)
        session = _create_session(study, None, watch, file=CONFIG, config=config, folder=folder)
        assert isinstance(session, Session)
        assert session.history is not None
        assert session.data is not None
        session.data.report  # noqa: B018 - it hashes the file
        session.history.record(order, trains=True)
        return session

    return load_table


def _prepare_command(arguments: list[str]) -> Callable[[], object]:
    for module in ("cli.data_publish", "cli.study.command", "tables.table"):
        importlib.import_module(f"appliance.{module}")
    command = importlib.import_module("appliance.cli.main").main
    return partial(command, [*arguments, f"--config={CONFIG}"], standalone_mode=False)


def main(arguments: list[str]) -> None:
    step: Callable[[], object]
    if arguments[0] == "arrow":
        step = partial(pyarrow.csv.read_csv, arguments[1])
    elif arguments[0] == "load":
        step = _prepare_load(Path(arguments[1]))
    else:
        step = _prepare_command(arguments)

    start = time.process_time()
    _kept_in_memory = step()
    cpu_s = time.process_time() - start
    RESULT.write_text(json.dumps({"cpu_s": cpu_s, "gb": memory_gb("VmRSS"), "peak_gb": memory_gb("VmHWM")}))


if __name__ == "__main__":
    main(sys.argv[1:])
