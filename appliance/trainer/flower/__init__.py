"""Runs unchanged Flower apps (docs/reference/flower-apps.md).

``rounds`` and ``capture`` run in the trainer's interpreter. All other modules run in the app's, and import nothing but
NumPy, flwr and the standard library.
"""
