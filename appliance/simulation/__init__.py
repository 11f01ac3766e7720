"""The simulation of a study: its sites, their worker processes, and its rounds, without nodes."""
