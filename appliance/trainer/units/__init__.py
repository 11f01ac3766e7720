"""Lists, splits and draws the privacy units of a dataset, and reads their records for a script."""
