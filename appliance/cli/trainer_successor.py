"""The entry point of the task process that ``trainer_process.replace_process`` executes."""

import dataclasses
import os
import sys
from typing import NoReturn

from appliance.cli.shared import log_setup
from appliance.cli.trainer import create_setup
from appliance.cli.trainer_process import SuccessorRequest
from appliance.trainer.process.data_settings import DataSettings
from appliance.trainer.process.export_signs import follow_writes
from appliance.trainer.process.shared_status import SharedStatus
from appliance.trainer.process.task_process import serve
from appliance.trainer_jobs import messages


def main(request_fd: int) -> NoReturn:
    with os.fdopen(request_fd, "rb") as stream:
        request: SuccessorRequest = messages.receive(stream, SuccessorRequest)
    config = request.config
    log_setup.configure_logging(config.node, config.logging.level)

    status = SharedStatus.attach(request.status_fd)
    status.exit_error = None
    status.current_work = None

    settings = DataSettings(request.file, config)
    settings.reloaded_at = request.reloaded_at
    follow_writes([request.data])
    setup = create_setup(request.file, config, settings, request.directory, request.trainer_python)
    setup = dataclasses.replace(
        setup, is_auxiliary=request.is_auxiliary, started_for=request.data, boundary=request.boundary
    )
    serve(setup, status)


if __name__ == "__main__":
    main(int(sys.argv[1]))
