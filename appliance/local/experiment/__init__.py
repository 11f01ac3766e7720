"""Reproductions of the paper's experiments on real nodes, with reports and plots that compare the results."""
