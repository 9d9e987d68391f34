// Keeps its queue on disk, so that it goes on after Ctrl-C.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { CheerioCrawler, Configuration } from "@crawlee/cheerio";
import { newCrawler, print, site } from "./client.mjs";

Configuration.set("purgeOnStart", false);
const urls = [];
const crawler = await newCrawler(CheerioCrawler, {
  maxConcurrency: 3,
  // Otherwise the second run would wait for minutes, until the locks of the first have ended.
  experiments: { requestLocking: false },
  requestHandler: ({ request }) => void urls.push(request.url),
});
await crawler.run(Array.from({ length: 30 }, (_, page) => `${site}/slow/0.2?page=${page}`));
for (const url of urls) print(url);
