"""A small client for the Kubernetes API, so that the package needs no dependency."""
