"""Tests on virtual time: whole clusters, consensus alone, scenario files and model checking."""
