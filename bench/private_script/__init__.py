"""The MNIST accuracy of a script with ``train_private``, beside a task with the same network and settings, as JSON.

DATA is a directory that contains MNIST/raw. Both studies run in the product's simulation, on the same sites' images and
from the same initial model. Their last models are scored on the 10,000 test images. The noise is never seeded.
"""
