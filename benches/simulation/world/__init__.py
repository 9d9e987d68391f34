"""The simulated sites and proxies. They know nothing about our client."""
