"""Learning from tables such as those of banks and hospitals."""
