"""Decides whether a site can run a study, for ``check``, the review and the trainer's dry run."""
