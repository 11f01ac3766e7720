"""The node's local servers: the operator API with its metrics and web console, and the site API."""
