"""Long end-to-end scenarios on real clusters.

They follow the documentation, the examples and the demos, and inject faults.
"""
