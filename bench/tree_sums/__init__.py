"""The CPU time of a round's sums for trees at one site, beside LightGBM's time for as many trees on the same rows.

The table is ``bench.mixed_table``, with the columns that ``study new`` selects. Both use one thread, a depth of 6, 127
bins and 40 % of the features. The sums include updating the rows' scores. Neither time includes binning.
"""
