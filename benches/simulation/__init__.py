"""The real Python client and the real lease server crawl simulated sites in virtual time. See README.md."""
