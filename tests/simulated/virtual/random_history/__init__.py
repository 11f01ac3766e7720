"""Random histories of a consortium: what its operators do, and what goes wrong."""
