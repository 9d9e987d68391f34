import type { EventEmitter } from "node:events";
import { type BrowserPage, isNetworkError, type Navigation, takeTurns } from "./browser.js";
import { type Client3, type Client4, wrapClient3, wrapClient4 } from "./crawlee-http.js";
import { FATAL_REASONS, LeaseError } from "./forwarder.js";
import { check, type LeaseOptions } from "./options.js";
import { openRelay, type Relay } from "./relay.js";
import { isRefusal, Turns } from "./turns.js";

/** Ten days. Crawlee's own timers get this time, because they would count the wait for a turn. */
const UNLIMITED_MS = 864_000_000;
const LOCK_SECONDS = 60;
const ROBOTS_FILES = 1000;

// These types have the parts of Crawlee 3 and 4 that the adapter uses.
interface Context {
  request: { id: string; method: string; noRetry: boolean };
  response?: { statusCode?: number; status?: number | (() => number) };
  gotoOptions?: { timeout?: unknown };
  extendTimeout?(seconds: number): void;
}
type Hook = (context: Context, options?: { timeout?: unknown }) => unknown;
interface Options {
  preNavigationHooks?: Hook[];
  postNavigationHooks?: Hook[];
  errorHandler?(context: Context, error: Error): unknown;
  launchContext?: { useIncognitoPages?: boolean };
  navigationTimeoutSecs?: number;
  proxyConfiguration?: unknown;
  respectRobotsTxtFile?: unknown;
}
interface Crawler {
  httpClient: Client3 | Client4;
  browserPool: BrowserPool;
  requestQueue?: { client: { prolongRequestLock(id: string, options: object): Promise<unknown> } };
  getRobotsTxtFileForUrl(url: string): Promise<unknown>;
  _handleNavigation(context: Context): Promise<void>;
}
interface BrowserPool {
  prePageCreateHooks: ((id: string, controller: unknown, options?: object) => unknown)[];
  postPageCreateHooks: ((page: BrowserPage & EventEmitter) => unknown)[];
  getPageId(page: BrowserPage): string;
}

/** Creates a `CheerioCrawler`, `HttpCrawler` or `PlaywrightCrawler` that sends every request through a leased proxy. */
export function leaseCrawler<O, C>(
  type: new (options?: O) => C,
  options: LeaseOptions,
  crawlerOptions?: NoInfer<O>,
): C {
  const given: Options = crawlerOptions ?? {};
  check(!given.proxyConfiguration, "leave out proxyConfiguration, because the crawler uses the forwarder");
  check(!/^Adaptive/.test(type.name), `${type.name} is not supported. Use CheerioCrawler or PlaywrightCrawler`);
  const isBrowser = "_navigationHandler" in type.prototype || "navigationHandler" in type.prototype;
  const timeoutMs = 1000 * (given.navigationTimeoutSecs ?? (isBrowser ? 60 : 30));
  const launch = isBrowser && { launchContext: { useIncognitoPages: true, ...given.launchContext } };
  check(
    !launch || launch.launchContext.useIncognitoPages,
    "leave out useIncognitoPages: each page needs its own context",
  );

  const crawler = new type({ ...given, ...launch, ...hooks(given, isBrowser, timeoutMs) } as O) as C & Crawler;
  const client = crawler.httpClient;
  if ("stream" in client) {
    Object.assign(crawler, { httpClient: wrapClient3(client, options, timeoutMs) });
    allowLongWaits3(crawler);
  } else crawler.httpClient = wrapClient4(client, options, timeoutMs);
  if (isBrowser) leasePages(crawler.browserPool, new Turns(options));
  if (given.respectRobotsTxtFile) leaseRobotsFiles(crawler);
  return crawler;
}

/** Gives each attempt the navigation's timeout, and keeps Crawlee from retrying a page that the forwarder has given up. */
function hooks(given: Options, isBrowser: boolean, timeoutMs: number): Options {
  const navigating = new WeakSet<object>();
  let hasHadResponse = false;
  const first: Hook = (context, options = isBrowser ? context.gotoOptions : undefined) => {
    // Crawlee would send the payload only with the first attempt.
    check(
      !isBrowser || context.request.method === "GET",
      "a browser can only retry GET. Use sendRequest for the others",
    );
    context.extendTimeout?.(UNLIMITED_MS / 1000);
    // Crawlee 4 replaces a timeout that equals its own.
    if (options) options.timeout = isBrowser ? timeoutMs + 1 : { request: timeoutMs };
  };
  const arrived: Hook = ({ request, response }) => {
    const status =
      typeof response?.status === "function" ? response.status() : (response?.status ?? response?.statusCode);
    if (isRefusal(status ?? 0)) request.noRetry = true;
    navigating.delete(request);
    hasHadResponse = true;
  };
  return {
    preNavigationHooks: [first, ...(given.preNavigationHooks ?? []), ({ request }) => void navigating.add(request)],
    postNavigationHooks: [arrived, ...(given.postNavigationHooks ?? [])],
    errorHandler(context, error) {
      if (error instanceof LeaseError && FATAL_REASONS.includes(error.reason)) throw error;
      // The pool or the permission is wrong. Later in a crawl, it is rather one host that is not allowed.
      if (error instanceof LeaseError && error.reason === "LeaseRefused" && !hasHadResponse) throw error;
      // A browser may also have crashed, or waited too long for an image.
      const isOfBrowser = isBrowser && !(error instanceof LeaseError) && !isNetworkError(error);
      if (navigating.delete(context.request) && !isOfBrowser) context.request.noRetry = true;
      return given.errorHandler?.(context, error);
    },
  };
}

/** Crawlee 3 cannot extend its timers, and hands out a request again when its lock ends. The handler keeps its timeout. */
function allowLongWaits3(crawler: Crawler): void {
  Object.assign(crawler, { navigationTimeoutMillis: UNLIMITED_MS, requestHandlerTimeoutMillis: UNLIMITED_MS });
  const navigate = crawler._handleNavigation.bind(crawler);
  crawler._handleNavigation = (context) => {
    // This fails for a request that has no lock, which then needs none.
    const prolong = () =>
      crawler.requestQueue?.client?.prolongRequestLock(context.request.id, { lockSecs: LOCK_SECONDS }).catch(() => {});
    const timer = setInterval(prolong, (1000 * LOCK_SECONDS) / 2);
    return navigate(context).finally(() => clearInterval(timer));
  };
}

function leasePages(pool: BrowserPool, turns: Turns<Navigation>): void {
  const relays = new Map<string, Relay>();
  // The lists may come from options that another crawler uses too.
  pool.prePageCreateHooks = [...pool.prePageCreateHooks];
  pool.postPageCreateHooks = [...pool.postPageCreateHooks];
  pool.prePageCreateHooks.push(async (id, _, options) => {
    check(options, "the browser pool needs useIncognitoPages, because each page has its own exit");
    const relay = await openRelay(turns.forwarder);
    relays.set(id, relay);
    // Puppeteer reads the second name. Without it, a PuppeteerCrawler would connect directly.
    Object.assign(options, { proxy: { server: relay.url }, proxyServer: relay.url });
  });
  pool.postPageCreateHooks.push((page) => {
    const relay = relays.get(pool.getPageId(page)) as Relay;
    relays.delete(pool.getPageId(page));
    // The report waits for the end of the page, so that the request handler can go on using the exit.
    const reports: (() => unknown)[] = [];
    takeTurns(page, turns, { prepare: relay.use, defer: (report) => reports.push(report) });
    const goto = page.goto;
    page.goto = async (url, options) => {
      await reports.pop()?.();
      return goto(url, options);
    };
    page.once("close", relay.close).once("close", () => reports.pop()?.());
  });
}

/** Crawlee itself would fetch robots.txt without any proxy. */
function leaseRobotsFiles(crawler: Crawler): void {
  const files = new Map<string, Promise<unknown>>();
  const load = async (url: string) => {
    const { RobotsTxtFile } = await import("@crawlee/utils");
    const client = crawler.httpClient;
    const text = await ("stream" in client
      ? client.sendRequest({ url }).then((got) => (got.statusCode === 200 ? `${got.body}` : ""))
      : client.sendRequest(new Request(url)).then((got) => (got.ok ? got.text() : "")));
    return RobotsTxtFile.from(url, text);
  };
  crawler.getRobotsTxtFileForUrl = (page) => {
    const url = new URL("/robots.txt", page).href;
    if (files.size >= ROBOTS_FILES) files.clear();
    const file =
      files.get(url) ??
      load(url).catch((error) => {
        files.delete(url);
        process.emitWarning(`${url} cannot be read. ${error}`, "LeaseWarning");
      });
    files.set(url, file);
    return file;
  };
}
