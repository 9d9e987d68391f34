"""Reads a response or a network error, and says what kind of success or failure it is."""
