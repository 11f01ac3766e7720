"""What runs on one machine: local clusters, simulations, the demo and the experiments of the paper."""
