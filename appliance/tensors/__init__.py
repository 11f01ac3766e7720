"""PyTorch utilities that the trainer and a script's process share. They need only PyTorch and NumPy."""
