"""Operator messages for import errors, which might otherwise be mistaken for problems with the data."""

_DISTRIBUTIONS = {"dp_accounting": "dp-accounting", "PIL": "pillow"}
"""PyPI names of the trainer's dependencies, where they differ from the module name."""


def describe_import_error(error: ImportError) -> str:
    """Return a one-sentence description of the error, with a remedy."""
    if isinstance(error, ModuleNotFoundError) and error.name and "." not in error.name:
        name = _DISTRIBUTIONS.get(error.name, error.name)
        return f"the library {name} is not installed; install it in the Python environment of the trainer"
    return f"a library can't be imported ({error}); repair the Python environment of the trainer"
