"""A site's own model, which it trains alone, and how much that model counts in the site's answers.

A common model can be worse for a site than a model of its own. So each site also trains alone, in time that no round
needs, and answers with both models. Nothing of this leaves the site.
"""
