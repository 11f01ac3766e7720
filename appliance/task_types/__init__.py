"""The types of task, and their options. ``base`` says what a type declares, and ``registry`` finds a task's type."""
