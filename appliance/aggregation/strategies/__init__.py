"""The aggregation strategies. ``appliance.protocol.strategies`` registers each under its name."""
