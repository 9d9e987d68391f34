// Crawlers for Node.js that fetch new pages of a site until they are stopped, and print a line for each lost page.
// endless.py starts them: node endless.mjs LIBRARY URL OPTIONS_AS_JSON
//
// LIBRARY is `fetch` (our client), `fetch-no-reports` (plain undici through the forwarder), or one of Crawlee's:
// `cheerio` (with our adapter) and `crawlee-list` (with the fixed list in the option `proxyUrls`).
const CONCURRENCY = 16;
/** The number of pages that Crawlee always has in its queue. */
const BACKLOG = 200;
/** The client without reports retries a page as often as the Python adapters do. */
const RETRIES = 5;

const [library, site, json] = process.argv.slice(2);
const { proxyUrls, ...options } = JSON.parse(json);
const tls = { rejectUnauthorized: false };
let pages = 0;
const nextPage = () => `${site}/${pages++}`;
const printLostPage = (url, error) => console.log(`${error}`.split(/[\r\n]/)[0], "for url:", url);

function crawlWithFetch(fetch, retries) {
  const load = async (url) => {
    const response = await fetch(url);
    await response.arrayBuffer();
    if (!response.ok) throw new Error(response.status);
  };
  const loadWithRetries = (url, retriesLeft) =>
    load(url).catch((error) => {
      if (retriesLeft) return loadWithRetries(url, retriesLeft - 1);
      printLostPage(url, error);
    });
  const work = async () => {
    for (;;) await loadWithRetries(nextPage(), retries);
  };
  for (let worker = 0; worker < CONCURRENCY; worker++) work();
}

if (library === "fetch") {
  const { leaseFetch } = await import("crawl-leases/fetch");
  // The client logs its summary only if the program exits, and not if a signal kills it.
  process.on("SIGTERM", () => process.exit());
  // Our client retries by itself, so the crawler adds no retries.
  crawlWithFetch(leaseFetch({ ...options, tls }), 0);
} else if (library === "fetch-no-reports") {
  const { fetch, ProxyAgent } = await import("undici");
  const dispatcher = new ProxyAgent({ uri: options.forwarder.replace("//", "//-:x@"), requestTls: tls });
  crawlWithFetch((url) => fetch(url, { dispatcher }), RETRIES);
} else {
  Object.assign(process.env, { CRAWLEE_LOG_LEVEL: "OFF", CRAWLEE_PERSIST_STORAGE: "false" });
  const { CheerioCrawler, ProxyConfiguration } = await import("@crawlee/cheerio");
  const { leaseCrawler } = await import("crawl-leases/crawlee");
  const addPage = () => crawler.requestQueue.addRequest({ url: nextPage() });
  const settings = {
    minConcurrency: CONCURRENCY,
    maxConcurrency: CONCURRENCY,
    autoscaledPoolOptions: { desiredConcurrency: CONCURRENCY },
    requestHandler: addPage,
    failedRequestHandler({ request }, error) {
      printLostPage(request.url, error);
      return addPage();
    },
  };
  const crawler = proxyUrls
    ? new CheerioCrawler({ ...settings, proxyConfiguration: new ProxyConfiguration({ proxyUrls }) })
    : leaseCrawler(CheerioCrawler, options, settings);
  await crawler.run(Array.from({ length: BACKLOG }, nextPage));
}
