"""The status as the console and the loopback port have it."""

from msgspec.structs import replace

from appliance.sdk.views.status import ReadinessView, Status


def public_status(status: Status) -> Status:
    """Return the status without the texts of the dry runs, which quote paths and cells."""
    readiness = {name: ReadinessView(state=view.state) for name, view in status.readiness.items()}
    return replace(status, readiness=readiness)
