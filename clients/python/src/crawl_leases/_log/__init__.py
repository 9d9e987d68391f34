"""Tells the user how each site of a crawl is going."""
