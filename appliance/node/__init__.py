"""The node process: connects consensus, the mesh, the round logic and the trainer (the composition root)."""
