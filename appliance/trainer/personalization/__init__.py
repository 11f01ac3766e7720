"""Personalization: each site ensembles the global model with a local model trained only on its own data.

The global model can be worse for a site than a local one. Each site therefore also trains a local model while it is
idle between rounds, with the study's loss and schedule. It predicts with a weighted ensemble of both models if that is
no worse than the global model on its validation set (``acceptance``), and otherwise with the global model. The local
model and the ensemble never leave the site. The gain is the reduction in validation loss that the global model brings,
compared with the local model alone.
"""
