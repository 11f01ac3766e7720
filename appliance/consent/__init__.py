"""What a site allows: approvals and their variants, code by its origin, privacy budgets and published descriptions."""
