// The crawlers of endless.py for Node.js: node endless.mjs LIBRARY URL OPTIONS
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
  const retry = (url, left) =>
    load(url).catch((error) => {
      if (left) return retry(url, left - 1);
      printLostPage(url, error);
    });
  const work = async () => {
    for (;;) await retry(nextPage(), retries);
  };
  for (let worker = 0; worker < CONCURRENCY; worker++) work();
}

if (library === "fetch") {
  const { leaseFetch } = await import("crawl-leases/fetch");
  // A program that a signal kills logs no summary.
  process.on("SIGTERM", () => process.exit());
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
