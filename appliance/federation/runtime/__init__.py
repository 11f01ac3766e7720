"""What the handlers of both exchanges share: their base class, the executor, and the node's service interfaces."""
