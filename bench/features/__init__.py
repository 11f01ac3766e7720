"""The time and memory of each feature, beside what a user would do instead."""
