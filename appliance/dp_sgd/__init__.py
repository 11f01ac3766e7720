"""DP-SGD (Abadi et al. 2016, "Deep Learning with Differential Privacy", Algorithm 1), for tasks and scripts.

It needs only PyTorch and NumPy, because it also runs in a script's interpreter. The trainer does the accounting.
"""
