"""One lease: how it is held and renewed, what it reports, and when its requests may start."""
