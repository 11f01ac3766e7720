"""What earlier releases offered, stored and sent keeps working."""
