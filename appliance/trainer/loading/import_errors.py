"""Operator messages for import errors, which might otherwise be mistaken for problems with the data."""

from appliance.common.errors import ENVIRONMENT_FAILED, OperatorError, prepare_command
from appliance.system.installation import TRAINER_ONLY_MODULES, is_packaged_python

_DISTRIBUTIONS = {"dp_accounting": "dp-accounting", "PIL": "pillow"}
"""PyPI names of the trainer's dependencies, where they differ from the module name."""


def describe_import_error(error: ImportError) -> str:
    """Return a one-sentence description of the error, with a remedy."""
    return str(convert_import_error(error))


def convert_import_error(error: ImportError) -> OperatorError:
    """Return an error that names the missing library and how to install it."""
    module = error.name if isinstance(error, ModuleNotFoundError) else None
    if not module or "." in module:
        remedy = "repair the Python environment of the trainer"
        return OperatorError(f"a library can't be imported ({error})", kind=ENVIRONMENT_FAILED, remedy=remedy)

    cause = f"the library {_DISTRIBUTIONS.get(module, module)} is not installed"
    remedy = "install it in the Python environment of the trainer"
    if module in TRAINER_ONLY_MODULES:
        if is_packaged_python():
            remedy = "run sudo dnf install p2pfl-trainer"
        return OperatorError(cause, kind=ENVIRONMENT_FAILED, remedy=remedy)

    if is_packaged_python():
        remedy = "give the trainer a Python that has it (/etc/sysconfig/p2pfl-trainer), since the RPMs lack it"
    remedy += "; or, if the study lists it, prepare the study (simulate needs it in its own Python instead)"
    return OperatorError(cause, kind=ENVIRONMENT_FAILED, remedy=remedy, command=prepare_command())
