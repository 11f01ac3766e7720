"""One module for each aggregation strategy."""
