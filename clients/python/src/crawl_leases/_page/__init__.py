"""The life of a page, from its first lease to its last response. Begin with `Page.attempt` in page.py."""
