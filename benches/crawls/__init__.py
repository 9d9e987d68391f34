"""Benchmarks of real crawls, one in each module. `make bench` starts a system for them."""

from crawling import REPOSITORY

RESULTS = REPOSITORY / "target/bench"
