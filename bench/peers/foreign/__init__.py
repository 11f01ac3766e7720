"""Programs that run in the other frameworks' virtual environments. Nothing here imports p2pfl-node."""
