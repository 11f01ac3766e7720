"""Operator messages for import errors, which might otherwise be mistaken for problems with the data."""

_DISTRIBUTIONS = {"dp_accounting": "dp-accounting", "PIL": "pillow"}
"""PyPI names of the trainer's dependencies, where they differ from the module name."""


def describe_import_error(error: ImportError) -> str:
    """Return a one-sentence description of the error, with a remedy."""
    missing_module = error.name if isinstance(error, ModuleNotFoundError) else None
    if missing_module and "." not in missing_module:
        name = _DISTRIBUTIONS.get(missing_module, missing_module)
        return f"the library {name} is not installed; install it in the Python environment of the trainer"
    return f"a library can't be imported ({error}); repair the Python environment of the trainer"
