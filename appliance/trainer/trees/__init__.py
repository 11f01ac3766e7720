"""The site's side of a study with gradient-boosted trees. ``appliance.aggregation.trees`` has the nodes' side."""
