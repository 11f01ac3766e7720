"""Long end-to-end scenarios on real clusters: ``make test-stories``.

They follow the documentation, the examples and the demos, and inject faults.
"""
