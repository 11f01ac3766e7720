"""An authenticated mesh and a replicated log."""
