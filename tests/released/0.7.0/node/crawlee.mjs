// Needs the cookie that a refusal sets.
import assert from "node:assert/strict";
import { CheerioCrawler } from "@crawlee/cheerio";
import { leaseCrawler } from "crawl-leases/crawlee";

const pages = [];
const crawler = leaseCrawler(CheerioCrawler, {}, {
  requestHandler: ({ $ }) => void pages.push($.text().slice(0, 5)),
});
await crawler.run([process.env.TICKET_SITE]);
assert.deepEqual(pages, ["Hello"]);
