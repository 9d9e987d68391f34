"""What the adapters for Playwright and scrapy-playwright need of a browser."""
