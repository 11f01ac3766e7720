"""Recognizes the directories that Spark and Hive remove when an export is complete."""


def is_staging_name(name: str) -> bool:
    """Return whether an entry of this name shows that its directory is an unfinished export."""
    return name == "_temporary" or name.startswith((".spark-staging", ".hive-staging"))
