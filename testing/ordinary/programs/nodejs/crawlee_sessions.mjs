// Relies on Crawlee to replace a session that the site refuses, and retries a page whose status it handles itself.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { CheerioCrawler, RetryRequestError } from "@crawlee/cheerio";
import { newCrawler, print, site } from "./client.mjs";

const crawler = await newCrawler(CheerioCrawler, {
  maxConcurrency: 1,
  sessionPoolOptions: { maxPoolSize: 1 },
  ignoreHttpErrorStatusCodes: [500],
  requestHandler({ request, response, $ }) {
    if (response.statusCode !== 500) return print(request.url, $.text());
    request.headers = { authorization: "fresh" };
    throw new RetryRequestError();
  },
});
await crawler.run(["/item/1", "/trial/1", "/trial/2", "/needs-token?status=500"].map((path) => site + path));
