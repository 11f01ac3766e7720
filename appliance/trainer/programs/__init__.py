"""Runs the script or Flower app of a bundle in the site's own interpreter."""
