"""Flower apps."""

from appliance.config.task_types.program import Program


class FlowerApp(Program):
    """A bundle with a ClientApp and a ServerApp."""

    noun = "a Flower app"
    has_server_app = True
