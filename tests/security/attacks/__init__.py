"""Privacy attacks on individual updates (exchange ``sealed``) and on their secure aggregate (exchange ``sum``)."""
