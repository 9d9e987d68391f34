"""Visits the links of a page in a second tab, and saves a download.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import json
import os
from contextlib import suppress

from clients import SITE, browser_context
from playwright.sync_api import Error, sync_playwright

with sync_playwright() as playwright:
    browser = playwright.chromium.launch(**json.loads(os.environ["LAUNCH_ARGUMENTS"]))
    with browser_context(browser, base_url=SITE, ignore_https_errors=True) as context:
        context.add_cookies([{"name": "user", "value": "jane", "url": SITE}])
        context.route("**/*.{png,ico}", lambda route: route.abort())
        page = context.new_page()
        tab = context.new_page()
        page.goto("/catalogue", wait_until="domcontentloaded")
        for link in page.locator("a.plain").all():
            response = tab.goto(link.get_attribute("href"))
            print(response.status, tab.url, tab.inner_text("body"))
        with tab.expect_download(timeout=0) as download, suppress(Error):
            tab.goto("/packed")
        download.value.save_as(f"files/{download.value.suggested_filename}")
        print(sorted(cookie["name"] for cookie in context.storage_state()["cookies"]))
    browser.close()
