"""All leases of one crawler."""
