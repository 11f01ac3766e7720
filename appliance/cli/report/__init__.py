"""The files of ``study result --out``: the study page as one HTML file, and the tables of a model."""
