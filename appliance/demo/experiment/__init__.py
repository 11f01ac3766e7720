"""Reproductions of the experiments of Behera et al. on real nodes, with reports and plots that compare the results."""
