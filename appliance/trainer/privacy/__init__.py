"""Differential privacy for everything that leaves a site.

If a study sets ``privacy.epsilon``, each site adds noise from the operating system's CSPRNG to everything that it
releases about its data, and records the cost in its ledger before the result leaves the trainer:

- **Trained weights**: DP-SGD (Abadi et al. 2016). Each step draws a batch by Poisson sampling, clips each sample's
  gradient to L2 norm 1, and adds Gaussian noise to the sum (``dp_sgd``).
- **Trees**: each round's sums are one Gaussian query (``trees.private_sums``).
- **Dataset sizes** (training and validation): released once per study, with noise (``noisy_sizes``). Everything that
  would reveal them is derived from the noisy sizes: a round's steps and sampling rate, the update's aggregation weight,
  and that weight's order of magnitude.
- **Evaluation**: the number of correct predictions and the loss, with noise; nothing per class (``noisy_statistics``).
- **Column statistics**: noisy counts on a fixed grid instead of exact sums (``noisy_columns``).

Only the site's operator sees exact figures, in the node's status.

The guarantee covers adding or removing one privacy unit (``protocol.privacy_unit``). For a built-in task with a
declared ``id``, that is a person, whose samples are drawn together and bounded together in each release (``persons``).
Adding or removing a unit must not move any other between the training and validation sets. ``tabular.holdout_split``
ensures this for tables and images. For a plug-in's data, its author must ensure it. The guarantee does not hold for
simulations in which several sites partition one file (``shards``).

A sample may be in the training set of one study and the validation set of another. The ledger therefore charges every
release to all samples of the dataset, which is conservative.
"""
