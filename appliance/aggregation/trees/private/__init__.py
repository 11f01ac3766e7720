"""Boosted trees with differential privacy.

They follow Nori et al. 2021, "Accuracy, Interpretability, and Differential Privacy via Explainable Boosting".

Each tree splits one feature at random, so no gradient histogram is needed. The first rounds count rows to choose the
bins, and each later round asks only for the sums in the leaves of its trees. The rules of the parent package on
arithmetic apply.
"""
