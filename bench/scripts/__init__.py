"""The model quality of PyTorch scripts in ``p2pfl-node simulate``.

Each workload has five sites. A loss is that of the last model on each site's own validation set, weighted by the
sets' sizes. The pooled run is the same script, with all sites' data. The results are printed as JSON, by seed.
"""
