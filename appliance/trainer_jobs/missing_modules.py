"""The message for a library that only the trainer's package includes."""

from appliance.system.installation import TRAINER_ONLY_MODULES, is_packaged_python


def describe_missing_module(error: ModuleNotFoundError) -> str:
    """Return the cause and the remedy, or an empty string for any other module."""
    if error.name not in TRAINER_ONLY_MODULES:
        return ""

    cause = f"this command needs {error.name}, which is not installed"
    if is_packaged_python():
        return f"{cause}; run sudo dnf install p2pfl-trainer"
    return f"{cause}; install the package p2pfl-trainer, or use a Python that has it (/etc/sysconfig/p2pfl-trainer)"
