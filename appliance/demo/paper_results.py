"""Results reported by Behera et al. (Behera, Upadhyay, Shetty, Otter 2021/2023), for comparison with ours."""

INITIAL_ACCURACY = 0.9103
INITIAL_LOSS = 2.4663
PARTICIPANTS = (0.9474, 0.9489, 0.9423, 0.9441, 0.9458)
PARTICIPANTS_MEAN = 0.9457
AGGREGATED_ACCURACY = 0.9604
AGGREGATED_LOSS = 0.72
GAIN = AGGREGATED_ACCURACY - PARTICIPANTS_MEAN
"""The aggregated model's accuracy minus the participants' mean: 1.47 points. The above are from their Table I."""
NEW_LEADER_S = 20.0
"""Time to a new leader after the old one was shut down deliberately."""
PERIODS = 7
"""The number of leader resignations in their seven-day run, one per day."""
