"""The summary of a model's result, which the commands, ``Node`` and the study page all show."""
