"""Small shared types: ids, errors, clocks, and the table of problems. Imports no other ``appliance`` package."""
