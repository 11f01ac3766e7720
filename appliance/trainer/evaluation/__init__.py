"""Evaluation on a site's validation set, and the records that keep trained samples out of that set."""
