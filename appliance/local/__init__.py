"""Single-machine clusters and simulations, for the demo, the experiments and the benchmarks."""
