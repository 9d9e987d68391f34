// Has its own Configuration, follows a one-time link, and gives its pages a deadline.
import assert from "node:assert/strict";
import { CheerioCrawler, Configuration } from "@crawlee/cheerio";
import { leaseCrawler } from "crawl-leases/crawlee";

const { env } = process;
const results = {};
const configuration = new Configuration({ persistStorage: false });
const crawler = leaseCrawler(CheerioCrawler, { deadline: 20 }, {
  requestHandler: ({ request, $ }) => void (results[request.label] = $.text().slice(0, 5)),
  failedRequestHandler: ({ request }, error) => void (results[request.label] = error.name),
}, configuration);
assert.equal(crawler.config, configuration);

await crawler.run([
  { url: `${env.LINK_SITE}link/crawlee`, label: "link" },
  { url: env.SILENT_SITE, label: "silent" },
]);
assert.deepEqual(results, { link: "Hello", silent: "TimeoutError" });
