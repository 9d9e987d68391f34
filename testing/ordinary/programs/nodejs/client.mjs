// Creates `fetch` and the crawlers for the programs in this folder. testing/ordinary/compare.py runs each program twice:
// with POOL set for our client, and with PLAIN_PROXY set for one plain proxy.
export const { SITE: site } = process.env;
const { POOL: pool, PLAIN_PROXY: proxy } = process.env;

export function print(...fields) {
  console.log(JSON.stringify(fields));
}

export async function newFetch() {
  if (pool) return (await import("crawl-leases/fetch")).leaseFetch({ pool });
  const { ProxyAgent } = await import("undici");
  const dispatcher = new ProxyAgent(proxy);
  return (input, init) => fetch(input, { ...init, dispatcher });
}

export async function newCrawler(type, options, ...more) {
  const { log, ProxyConfiguration } = await import("@crawlee/core");
  // Crawlee writes its lower levels to stdout, where the items are.
  log.setLevel(log.LEVELS.WARNING);
  if (pool) return (await import("crawl-leases/crawlee")).leaseCrawler(type, { pool }, options, ...more);
  return new type({ ...options, proxyConfiguration: new ProxyConfiguration({ proxyUrls: [proxy] }) }, ...more);
}
