"""The parts of the middleware for Scrapy."""
