"""Describes a library that can't be imported, so that nobody looks for the cause in the data."""

_DISTRIBUTIONS = {"dp_accounting": "dp-accounting"}
"""The trainer's own dependencies whose name for pip differs from their module's."""


def import_problem(error: ImportError) -> str:
    """Return one sentence for the operator."""
    if isinstance(error, ModuleNotFoundError) and error.name and "." not in error.name:
        name = _DISTRIBUTIONS.get(error.name, error.name)
        return f"the library {name} is not installed; install it in the Python environment of the trainer"
    return f"a library can't be imported ({error}); repair the Python environment of the trainer"
