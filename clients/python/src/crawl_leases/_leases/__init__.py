"""Holds leases, shares them among requests, and keeps their pace."""
