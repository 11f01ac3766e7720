"""HTTP servers with a connection limit, and HTTP clients for Unix sockets."""
