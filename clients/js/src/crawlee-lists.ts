// Makes a Crawlee crawler download lists of URLs through a leased proxy.
//
// A program can queue `{ requestsFromUrl }`, which names a file with the URLs to crawl. Crawlee itself would fetch that
// file without a proxy.
import { lookup } from "node:dns/promises";
import { BLOCK_HEADER } from "./blocks.js";
import { warn } from "./crawl-log.js";
import type { SiteResponse } from "./options.js";

/** Matches the link to a Google spreadsheet. Like Crawlee, we download its CSV export instead. */
const GOOGLE_SHEET = /^(https:\/\/docs\.google\.com\/spreadsheets\/d\/[\w-]+).*/;
/** Matches localhost, or an address from the private ranges of RFC 1918, RFC 6598 and RFC 4193. */
const INTERNAL =
  /^(127\.0\.0\.1$|::1$|10\.|172\.(1[6-9]|2\d|3[01])\.|192\.168\.|100\.(6[4-9]|[7-9]\d|1[01]\d|12[0-7])\.|f[cd]\w\w:)/;

type Source = { requestsFromUrl?: unknown; regex?: RegExp };
interface Crawler {
  addRequests(sources: object, options?: object): Promise<unknown>;
}

/**
 * Makes `addRequests` download the lists of `requestsFromUrl` with `get`, because the queue would use no proxy for
 * that.
 */
export function leaseLists(crawler: Crawler, get: (url: string) => Promise<SiteResponse>): void {
  /** Yields the sources, with each list replaced by the URLs in it. */
  async function* withLists(sources: Iterable<Source>) {
    for await (const source of sources) {
      if (typeof source?.requestsFromUrl !== "string" || (await isInternal(source.requestsFromUrl))) {
        yield source;
        continue;
      }
      const { requestsFromUrl, regex, ...shared } = source;
      const { status, headers, text } = await get(requestsFromUrl.replace(GOOGLE_SHEET, "$1/gviz/tq?tqx=out:csv"));
      const block = headers[BLOCK_HEADER];
      if (block || status >= 300) {
        const answer = block ? `with the block ${block}` : status;
        throw new Error(`crawl-leases: requestsFromUrl ${requestsFromUrl} answers ${answer}`);
      }
      const { extractUrls } = await import("@crawlee/utils");
      const urls = extractUrls({ string: text, urlRegExp: regex });
      if (!urls.length) warn(`the list ${requestsFromUrl} contains no URL.`);
      for (const url of urls) yield { url, ...shared };
    }
  }
  const add = crawler.addRequests.bind(crawler);
  crawler.addRequests = (sources, options) => {
    // A value that is not iterable is passed on unchanged, so that Crawlee throws its own error for it.
    const isObject = typeof sources === "object" && sources !== null;
    const isIterable = isObject && (Symbol.iterator in sources || Symbol.asyncIterator in sources);
    return add(isIterable ? withLists(sources as Iterable<Source>) : sources, options);
  };
}

/**
 * Whether a URL leads to a private address. A list in the user's own network is left to Crawlee, because the proxies
 * could not reach it.
 */
async function isInternal(url: string): Promise<boolean> {
  const found = await lookup(new URL(url).hostname.replace(/^\[|\]$/g, "")).catch(() => undefined);
  return INTERNAL.test(found?.address ?? "");
}
