"""What the adapters for requests, httpx, aiohttp, curl_cffi, Crawlee and Playwright have in common."""
