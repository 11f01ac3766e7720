"""Local training of a network: its loop, optimizers, checkpoints, local layers and checks for bad samples."""
