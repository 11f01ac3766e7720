"""The message for a library that only the trainer's package includes."""

_TRAINER_ONLY_MODULES = {"torch", "pyarrow", "dp_accounting", "scipy"}
"""Modules that the p2pfl-node-core package does not include. Most commands don't need them."""


def describe_missing_module(error: ModuleNotFoundError) -> str:
    """Return the cause and the remedy, or an empty string for any other module."""
    if error.name not in _TRAINER_ONLY_MODULES:
        return ""
    return (
        f"this command needs {error.name}, which is not installed; install the package p2pfl-trainer, "
        "or use a Python that has it (/etc/sysconfig/p2pfl-trainer)"
    )
