"""Long end-to-end scenarios on real clusters.

They follow the documentation, the examples and the demos, and inject faults.
"""

from pathlib import Path

HIDDEN_LIBRARIES = Path(__file__).with_name("hidden_libraries")
"""On ``PYTHONPATH``, this directory hides pandas and scikit-learn, which only the tests install.

PyArrow and LightGBM would import them in every task process, which takes about a second each time.
"""
