"""The kinds of study: one module for each, listed in ``registry``. ``kind`` says what a kind declares."""
