"""Gradient-boosted trees from sums of histograms: the model, and what each node derives from a round's sum.

All nodes must get the same bits. The arithmetic is therefore limited to what IEEE 754 rounds exactly (+, -, *, / and
square roots), sums are sequential (``cumsum``), and sorts are stable. Every constant here is part of the protocol.
"""
