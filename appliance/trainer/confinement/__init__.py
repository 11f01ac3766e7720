"""Keeps a study's code from the site's other datasets, from other studies' files, and from the privacy ledgers."""
