import type { EventEmitter } from "node:events";
import { BLOCK_HEADER } from "./blocks.js";
import { type BrowserPage, isNetworkError, type Navigation, takeTurns } from "./browser.js";
import { BrowserCache } from "./browser-cache.js";
import {
  type Client3,
  type Client4,
  exceptStatuses,
  type LeasedClient,
  wrapClient3,
  wrapClient4,
} from "./crawlee-http.js";
import { leaseLists } from "./crawlee-lists.js";
import { exceptRobotsTxt, RobotsFiles } from "./crawlee-robots.js";
import { FATAL_REASONS, LeaseError } from "./forwarder.js";
import { check, checkOptions, type LeaseOptions } from "./options.js";
import { crawleePlaces, type Place, type TaskCounter } from "./places.js";
import { openRelay, type Relay } from "./relay.js";
import { isRefusal, Turns } from "./turns.js";

/** Ten days. Crawlee's own timers get this time, because they would count the wait for a turn. */
const UNLIMITED_MS = 864_000_000;
const LOCK_SECONDS = 60;
/** Each page of a browser that waits outside its place keeps a context open. */
const MAX_WAITING_TABS = 20;
/** These crawlers send requests that take no turn or use no proxy. JSDOM, for example, loads frames and styles itself. */
const UNSUPPORTED = ["AdaptivePlaywrightCrawler", "JSDOMCrawler", "StagehandCrawler"];
const USE_ANOTHER = "Use CheerioCrawler, HttpCrawler or PlaywrightCrawler of Crawlee 3.18 or 4";
const leasedPools = new WeakSet<BrowserPool>();

// These types have the parts of Crawlee 3 and 4 that the adapter uses.
interface Context {
  request: { id: string; url: string; method: string; noRetry: boolean; retryCount: number; skipNavigation: boolean };
  response?: { statusCode?: number; status?: number | (() => number); headers?: object; block?: string };
  gotoOptions?: { timeout?: unknown };
  extendTimeout?(seconds: number): void;
}
type Hook = (context: Context, options?: { timeout?: unknown }) => unknown;
interface Options {
  preNavigationHooks?: Hook[];
  postNavigationHooks?: Hook[];
  errorHandler?(context: Context, error: Error): unknown;
  browserPool?: unknown;
  ignoreHttpErrorStatusCodes?: number[];
  ignoreTlsErrors?: boolean;
  launchContext?: { useIncognitoPages?: boolean };
  navigationTimeoutSecs?: number;
  proxyConfiguration?: unknown;
  respectRobotsTxtFile?: boolean | { userAgent?: string };
}
interface Crawler extends TaskCounter {
  httpClient: Client3 | Client4;
  browserPool: BrowserPool;
  requestQueue?: { client: { prolongRequestLock(id: string, options: object): Promise<unknown> } };
  run(...parameters: unknown[]): Promise<unknown>;
  addRequests(sources: object, options?: object): Promise<unknown>;
  getRobotsTxtFileForUrl(url: string): Promise<unknown>;
  _runRequestHandler(context: Context): Promise<void>;
  runRequestHandler(context: Context): Promise<void>;
  _handleNavigation(context: Context): Promise<void>;
}
interface BrowserPool {
  browserPlugins?: { useIncognitoPages?: boolean }[];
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
  check(type.name !== "BasicCrawler", `BasicCrawler is not supported. ${USE_ANOTHER}`);
  for (let parent = type; parent; parent = Object.getPrototypeOf(parent))
    check(!UNSUPPORTED.includes(parent.name), `${parent.name} is not supported. ${USE_ANOTHER}`);
  checkOptions(options);
  const isBrowser = "_navigationHandler" in type.prototype || "navigationHandler" in type.prototype;
  const timeoutMs = 1000 * (given.navigationTimeoutSecs ?? (isBrowser ? 60 : 30));
  // Crawlee 4 refuses a launchContext beside a pool that the user has built.
  const launch = isBrowser &&
    !given.browserPool && { launchContext: { useIncognitoPages: true, ...given.launchContext } };
  check(
    !launch || launch.launchContext.useIncognitoPages,
    "leave out useIncognitoPages: each page needs its own context",
  );

  const get = (url: string) => leased.getFile(url, given.ignoreTlsErrors ?? true);
  const { respectRobotsTxtFile: respect } = given;
  const userAgent = typeof respect === "object" ? respect?.userAgent : undefined;
  const robots = respect ? new RobotsFiles(get, options.rule, userAgent) : undefined;
  const crawler = new type({ ...given, ...launch, ...hooks(given, isBrowser, timeoutMs, robots) } as O) as C & Crawler;
  const client = crawler.httpClient;
  check(client, `this ${type.name} has no httpClient, so it is not supported. ${USE_ANOTHER}`);
  const rule = exceptStatuses(robots ? exceptRobotsTxt(options.rule) : options.rule, given.ignoreHttpErrorStatusCodes);
  const httpOptions = { ...options, rule };
  const newPlace = crawleePlaces(crawler);
  const leased: LeasedClient =
    "stream" in client
      ? wrapClient3(client, httpOptions, timeoutMs, isBrowser, newPlace)
      : wrapClient4(client, httpOptions, timeoutMs, newPlace);
  Object.assign(crawler, { httpClient: leased });
  if ("stream" in client) allowLongWaits3(crawler);
  if (isBrowser) leasePages(crawler.browserPool, new Turns(options, MAX_WAITING_TABS), newPlace);
  if (robots) obeyRobotsFiles(crawler, robots);
  leaseLists(crawler, get);
  const run = crawler.run.bind(crawler);
  // Each request checks this too, but then the whole queue would fail page by page.
  crawler.run = (...parameters) => leased.checkProxy("https:", "http:").then(() => run(...parameters));
  return crawler;
}

/** Gives each attempt the navigation's timeout, and keeps Crawlee from retrying a page that the forwarder has given up. */
function hooks(given: Options, isBrowser: boolean, timeoutMs: number, robots?: RobotsFiles): Options {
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
    return robots?.beforeRequest(context.request);
  };
  const arrived: Hook = ({ request, response }) => {
    const status =
      typeof response?.status === "function" ? response.status() : (response?.status ?? response?.statusCode);
    const headers = response?.headers instanceof Headers ? Object.fromEntries(response.headers) : response?.headers;
    const isBlock = response?.block || (headers && BLOCK_HEADER in headers);
    // Crawlee itself fails a page with a status such as 401 or 999, and would queue it again.
    if (isRefusal(status ?? 0) || (isBlock && (status ?? 0) >= 400)) request.noRetry = true;
    navigating.delete(request);
    hasHadResponse = true;
    return isBlock ? undefined : robots?.afterResponse(request, status ?? 0);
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

function leasePages(pool: BrowserPool, turns: Turns<Navigation>, newPlace: () => Place | undefined): void {
  check(
    pool.browserPlugins?.every((plugin) => plugin.useIncognitoPages),
    "browserPool must be a local BrowserPool whose launchContext has useIncognitoPages: each page needs its own context",
  );
  check(!leasedPools.has(pool), "another crawler already uses this browserPool. Give each crawler its own");
  leasedPools.add(pool);
  const relays = new Map<string, Relay>();
  const cache = new BrowserCache();
  // The lists may come from options that another crawler uses too.
  pool.prePageCreateHooks = [...pool.prePageCreateHooks];
  pool.postPageCreateHooks = [...pool.postPageCreateHooks];
  pool.prePageCreateHooks.push(async (id, _, options) => {
    check(options, "the browser pool needs useIncognitoPages, because each page has its own exit");
    const relay = await openRelay(turns.forwarder);
    relays.set(id, relay);
    // Puppeteer has other names. Without them, it would connect directly, at least to addresses on this machine.
    Object.assign(options, { proxy: { server: relay.url }, proxyServer: relay.url, proxyBypassList: ["<-loopback>"] });
  });
  pool.postPageCreateHooks.push((page) => {
    const relay = relays.get(pool.getPageId(page)) as Relay;
    relays.delete(pool.getPageId(page));
    // The report waits for the end of the page, so that the request handler can go on using the exit.
    const reports: (() => unknown)[] = [];
    takeTurns(page, turns, { prepare: relay.use, cache, defer: (report) => reports.push(report), place: newPlace() });
    const goto = page.goto;
    page.goto = async (url, options) => {
      await reports.pop()?.();
      return goto(url, options);
    };
    page.once("close", relay.close).once("close", () => reports.pop()?.());
  });
}

function obeyRobotsFiles(crawler: Crawler, robots: RobotsFiles): void {
  crawler.getRobotsTxtFileForUrl = (url) => robots.find(url);
  // A request that skips its navigation runs no hooks, but its handler may fetch the page.
  const name = "_runRequestHandler" in crawler ? "_runRequestHandler" : "runRequestHandler";
  const handle = crawler[name].bind(crawler);
  crawler[name] = async (context) => {
    if (context.request.skipNavigation) await robots.beforeRequest(context.request);
    return handle(context);
  };
}
