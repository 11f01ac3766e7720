"""The types of task: one class for each. ``base`` says what a type declares, and ``registry`` finds a task's type."""
