"""Tests of what studies learn, and of the work that they take."""
