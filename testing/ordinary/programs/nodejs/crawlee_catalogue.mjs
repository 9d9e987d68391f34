// Follows links with a router and a configuration of its own, and exports a dataset.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { existsSync } from "node:fs";
import { CheerioCrawler, Configuration } from "@crawlee/cheerio";
import { newCrawler, print, site } from "./client.mjs";

const options = {
  maxRequestsPerCrawl: 8,
  failedRequestHandler: ({ request }, { message }) => print(request.url, message),
};
const crawler = await newCrawler(CheerioCrawler, options, new Configuration({ persistStorage: false }));
crawler.router.addDefaultHandler(({ enqueueLinks }) => enqueueLinks({ label: "item", exclude: [/item\/2$/] }));
crawler.router.addHandler("item", async ({ $, request, response, proxyInfo, pushData, log }) => {
  log.debug(`${request.url} has taken ${response.timings.phases.firstByte} ms through ${proxyInfo.url}`);
  const { statusCode, statusMessage, redirectUrls, requestUrl, complete } = response;
  await pushData({
    url: request.loadedUrl,
    title: $("h1").text(),
    statusCode,
    statusMessage,
    redirectUrls,
    requestUrl,
    complete,
  });
});
const { requestsFinished, requestsFailed } = await crawler.run([site]);
for (const item of (await crawler.getData()).items) print(item);
print(requestsFinished, requestsFailed, existsSync("storage/datasets"));
