"""The demo and the experiments of Behera et al., and the cluster on loopback on which they run."""
