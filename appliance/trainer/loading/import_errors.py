"""Operator messages for import errors, which might otherwise be mistaken for problems with the data."""

from appliance.system.installation import TRAINER_ONLY_MODULES, is_packaged_python

_DISTRIBUTIONS = {"dp_accounting": "dp-accounting", "PIL": "pillow"}
"""PyPI names of the trainer's dependencies, where they differ from the module name."""


def describe_import_error(error: ImportError) -> str:
    """Return a one-sentence description of the error, with a remedy."""
    missing_module = error.name if isinstance(error, ModuleNotFoundError) else None
    if missing_module and "." not in missing_module:
        name = _DISTRIBUTIONS.get(missing_module, missing_module)
        return f"the library {name} is not installed; {_remedy(missing_module)}"
    return f"a library can't be imported ({error}); repair the Python environment of the trainer"


def _remedy(module: str) -> str:
    remedy = "install it in the Python environment of the trainer"
    if module in TRAINER_ONLY_MODULES:
        return "run sudo dnf install p2pfl-trainer" if is_packaged_python() else remedy
    if is_packaged_python():
        remedy = "the RPMs lack it, so give the trainer a Python that has it (/etc/sysconfig/p2pfl-trainer)"
    return (
        "if the study lists it, run p2pfl-node study prepare NAME (simulate needs it in its own Python instead). "
        f"Otherwise, {remedy}"
    )
