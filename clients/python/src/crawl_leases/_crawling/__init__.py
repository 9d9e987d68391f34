"""Fetches pages through leases, and judges their refusals. Begin with page.py."""
