"""Parts of run-tests.py."""
