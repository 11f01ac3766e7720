"""Trains a finished study's script by itself in a site's trainer, with the code of ``simulate --alone``."""
