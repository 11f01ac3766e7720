"""Batches may share the autograd graph of features that were computed once."""

import torch
from torch.utils.checkpoint import checkpoint

from appliance.tensors.backward_pass import compute_gradients


def test_checkpointed_layer_gets_gradients_from_precomputed_features_in_every_batch():
    features, head = torch.nn.Linear(2, 2)(torch.ones(2, 2)).tanh(), torch.nn.Linear(2, 1)
    for batch in features.split(1):
        [gradient] = compute_gradients(checkpoint(head, batch, use_reentrant=True).sum(), [head.weight])
        assert torch.equal(gradient, batch)
