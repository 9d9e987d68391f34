"""Sites, proxies and a spider for the tests and the benchmarks of whole crawls."""

import os
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CLIENT_SOURCE = REPOSITORY / "clients/python/src"
#: A program needs this folder in its PYTHONPATH to import this package.
TESTING = REPOSITORY / "testing"

# At its first cookie, Scrapy would download the list of public suffixes from the internet. With this variable, which
# every spider that we start inherits, it uses the copy in the package tldextract.
os.environ["TLDEXTRACT_PUBLIC_SUFFIX_LIST_URLS"] = ""
