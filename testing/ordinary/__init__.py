"""Ordinary programs, which must get the same results with our clients as through one plain proxy."""
