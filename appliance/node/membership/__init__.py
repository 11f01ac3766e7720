"""A member's identity and credentials; founding, joining, changes and recovery."""
