"""A study on simulated sites."""
