"""Computes a network's last layer from summed statistics of its inputs, by linear discriminant analysis (LDA).

Related work: Hayes and Kanan 2020 (streaming LDA), and Fani et al. 2024 (Fed3R, which uses ridge regression).
"""
