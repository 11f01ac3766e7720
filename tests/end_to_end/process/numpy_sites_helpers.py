"""What ``test_numpy_sites.py`` shares with other tests."""

SITE = """
import numpy as np
from p2pfl_node import NodeGoneError, RoundOverError, Site

with Site() as site:
    while True:
        try:
            for work in site.work(initial={"w": np.zeros(8, np.float32)}):
                work.submit({"w": work.weights["w"] + np.float32(0.125)}, samples=128)
        except (NodeGoneError, RoundOverError):
            continue
"""
