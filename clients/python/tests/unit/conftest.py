"""Fixtures for all unit tests."""

from crawling.own_log import own_log  # noqa: F401
