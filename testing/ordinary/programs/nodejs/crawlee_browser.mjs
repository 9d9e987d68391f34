// Follows links in Chromium.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { PlaywrightCrawler } from "@crawlee/playwright";
import { newCrawler, print, site } from "./client.mjs";

const crawler = await newCrawler(PlaywrightCrawler, {
  launchContext: { launchOptions: JSON.parse(process.env.LAUNCH_OPTIONS) },
  maxConcurrency: 2,
  preNavigationHooks: [(_, options) => Object.assign(options, { waitUntil: "domcontentloaded" })],
  async requestHandler({ page, request, response, enqueueLinks, proxyInfo }) {
    print(request.loadedUrl, response.status(), await page.innerText("body"), typeof proxyInfo.url);
    await enqueueLinks({ selector: "a[href^='/item']", limit: 2 });
  },
});
await crawler.run([site, `${site}/status/404`]);
