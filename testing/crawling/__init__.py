"""Sites, proxies and a spider for the tests and the benchmarks of whole crawls."""

from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CLIENT_SOURCE = REPOSITORY / "clients/python/src"
#: A program needs this folder in its PYTHONPATH to import this package.
TESTING = REPOSITORY / "testing"
