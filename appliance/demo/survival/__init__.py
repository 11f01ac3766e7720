"""Survival analysis demo: five hospitals get the Cox model and the curves that their pooled rows would give."""
