"""The words of the product: ids, models, messages, errors. Imports nothing else of ours."""
