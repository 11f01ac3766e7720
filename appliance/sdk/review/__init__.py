"""The review of a study, in words for a data steward. ``study show`` and the console both display it."""
