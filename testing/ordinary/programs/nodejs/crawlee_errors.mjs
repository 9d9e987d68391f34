// Renews its token in errorHandler, and ends with an exit code that says whether pages have failed.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { CheerioCrawler } from "@crawlee/cheerio";
import { newCrawler, print, site } from "./client.mjs";

const crawler = await newCrawler(CheerioCrawler, {
  maxRequestRetries: 1,
  maxConcurrency: 1,
  additionalHttpErrorStatusCodes: [410],
  preNavigationHooks: [
    ({ request }, options) => Object.assign(options, { headers: { authorization: request.userData.token } }),
  ],
  requestHandler({ request, $ }) {
    if (request.url.endsWith("/2")) throw new Error("this item has no price");
    print(request.url, request.retryCount, $.text());
  },
  errorHandler({ request, response }, error) {
    print("retry", request.url, error.message);
    if (response?.statusCode === 403) request.userData.token = "fresh";
  },
  failedRequestHandler: ({ request }, error) => print("failed", request.url, request.retryCount, error.message),
});
const paths = ["/item/1", "/item/2", "/needs-token", "/status/401", "/status/404", "/status/410", "/status/500"];
const { requestsFailed } = await crawler.run(paths.map((path) => site + path));
process.exitCode = requestsFailed ? 3 : 0;
