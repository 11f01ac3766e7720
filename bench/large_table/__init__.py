"""The time and the memory that a bank's table needs; see bench.mixed_table.

reading: the CPU time of a load and of two commands, on one thread and without imports, as ratios to PyArrow's read.
site: three real nodes with default timers train trees. The site with the large table restarts after three rounds.
"""
