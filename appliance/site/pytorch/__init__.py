"""``federate`` and ``federate_trainer``: the only part of the client that imports PyTorch. Only scripts import it."""
