"""What every handler uses: the executor, and the interfaces of the node's services."""
