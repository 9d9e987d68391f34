// The adapter for Crawlee 3 and 4. It wraps the crawler's HTTP client or its browser pages, so that each request waits
// for a "turn", which is the forwarder's permission to send it through one exit.
//
// We throttle and retry inside Crawlee's navigation, because the other ways do not work:
// - Crawlee asks a `ProxyConfiguration` too early to throttle a request.
// - Retries through the queue would use up `maxRequestRetries`.
// - An HTTP client of our own would lose Crawlee's browser headers.
//
// Crawlee's client is first tried on loopback, because a client that ignores its proxy raises no error.
// A POST becomes a GET after a 301 or a 302, as in a browser. Otherwise a form could be submitted twice.

import { setMaxListeners } from "node:events";
import { type BrowserPool, leaseBrowsers } from "./crawlee-browsers.js";
import { type Context, type Hooks, hooks, proxyInfoOf, RUN_ENDED, UNLIMITED_MS } from "./crawlee-hooks.js";
import { type Crawl, exceptStatuses, type LeasedClient } from "./crawlee-http.js";
import { type Client3, wrapClient3 } from "./crawlee-http3.js";
import { type Client4, wrapClient4 } from "./crawlee-http4.js";
import { leaseLists } from "./crawlee-lists.js";
import { crawleePlaces, type TaskCounter } from "./crawlee-places.js";
import {
  aroundEachRequest,
  findNavigation,
  httpClientOf,
  replaceHttpClient,
  replaceRobotsFiles,
  setOuterTimeouts,
} from "./crawlee-private.js";
import { Renewals } from "./crawlee-renewal.js";
import { exceptRobotsTxt, RobotsFiles } from "./crawlee-robots.js";
import { Forwarder } from "./forwarder.js";
import { downloads } from "./got.js";
import { check, type LeaseOptions } from "./options.js";

/** The time for which the lock of a request in the queue is prolonged. */
const LOCK_SECONDS = 60;
/** These crawlers send requests that take no turn or use no proxy. JSDOM, for example, loads frames and styles itself. */
const UNSUPPORTED = ["AdaptivePlaywrightCrawler", "JSDOMCrawler", "StagehandCrawler"];
const USE_ANOTHER = "Use CheerioCrawler, HttpCrawler or PlaywrightCrawler of Crawlee 3.18 or 4";

// These types have the parts of Crawlee 3 and 4 that the adapter uses.
interface Options extends Hooks {
  ignoreHttpErrorStatusCodes?: number[];
  ignoreTlsErrors?: boolean;
  maxRequestsPerCrawl?: number;
  navigationTimeoutSecs?: number;
  proxyConfiguration?: unknown;
  respectRobotsTxtFile?: boolean | { userAgent?: string };
  streamHandler?: unknown;
}
interface Crawler extends TaskCounter {
  browserPool: BrowserPool;
  requestQueue?: { client: { prolongRequestLock(id: string, options: object): Promise<unknown> } };
  running: boolean;
  run(...parameters: unknown[]): Promise<unknown>;
  addRequests(sources: object, options?: object): Promise<unknown>;
}

/** Creates a `CheerioCrawler`, `HttpCrawler` or `PlaywrightCrawler` that sends every request through a leased proxy. */
export function leaseCrawler<O, C, Configuration = never>(
  type: new (options?: O, configuration?: Configuration) => C,
  options: LeaseOptions,
  crawlerOptions?: NoInfer<O>,
  configuration?: NoInfer<Configuration>,
): C {
  const given: Options = crawlerOptions ?? {};
  check(!given.proxyConfiguration, "leave out proxyConfiguration, because the crawler uses the forwarder");
  const classes = classNamesOf(type);
  checkSupported(classes);
  const forwarder = new Forwarder(options);
  // A bundler may add to the name of a class.
  const isBrowser = "launchContext" in given || classes.some((name) => /^_?BrowserCrawler\d*$/.test(name));
  // These are Crawlee's own defaults.
  const defaultSeconds = isBrowser ? 60 : 30;
  const timeoutMs = Math.min(1000 * (given.navigationTimeoutSecs ?? defaultSeconds), UNLIMITED_MS);

  // Create the crawler with our hooks, and wrap its HTTP client and its browser pages.
  // `get` is called only later, when `files` exists.
  const get = (url: string) => files.getFile(url, given.ignoreTlsErrors ?? true);
  const { respectRobotsTxtFile: respect } = given;
  const userAgent = typeof respect === "object" ? respect?.userAgent : undefined;
  const robots = respect ? new RobotsFiles(get, options.rule, userAgent) : undefined;
  const renewals = new Renewals();
  const allOptions = { ...given, ...hooks(given, timeoutMs, renewals, robots) };
  const crawler = new type(allOptions as O, configuration) as C & Crawler;
  const ruleForPages = robots ? exceptRobotsTxt(options.rule) : options.rule;
  const rule = exceptStatuses(ruleForPages, given.ignoreHttpErrorStatusCodes);
  const newPlace = crawleePlaces(crawler, given.maxRequestsPerCrawl);
  const crawl: Crawl = {
    timeoutMs,
    isBrowser,
    hasRule: Boolean(options.rule),
    newPlace,
    renewals,
    runEnd: newRunEnd(),
  };
  const client: Client3 | Client4 = httpClientOf(crawler);
  const wrap = (through: Forwarder): LeasedClient =>
    "stream" in client
      ? wrapClient3(client, { ...options, rule }, crawl, through)
      : wrapClient4(client, { ...options, rule }, crawl, through);
  const leased = wrap(forwarder);
  replaceHttpClient(crawler, leased);
  // Many sites serve robots.txt to banned exits. A browser's own session would then be slow to leave such an exit.
  const files = crawler.browserPool ? wrap(new Forwarder(options)) : leased;
  const isCrawlee3 = "stream" in leased;
  if (isCrawlee3) setOuterTimeouts(crawler, UNLIMITED_MS);
  if (isCrawlee3 && !crawler.browserPool) renewals.navigate = findNavigation(crawler);
  if (isBrowser || crawler.browserPool) leaseBrowsers(crawler.browserPool, options, forwarder, newPlace);
  if (robots) replaceRobotsFiles(crawler, (url) => robots.find(url));

  // Wrap the handling of each request, the download of URL lists, and the whole run.
  aroundEachRequest(crawler, async (context: Context, handle) => {
    const { request } = context;
    if (isCrawlee3) context.proxyInfo = proxyInfoOf(forwarder, context);
    const lockTimer = isCrawlee3 ? keepLocked(crawler, request.id) : undefined;
    try {
      // A request that skips its navigation runs no hooks, but its handler may fetch the page.
      if (request.skipNavigation || given.streamHandler) await robots?.beforeRequest(request);
      await handle();
    } catch (error) {
      // Crawlee counts a retry for every error, but the end of the run must not use one up.
      if (error === RUN_ENDED) request.retryCount--;
      throw error;
    } finally {
      clearInterval(lockTimer);
      // Crawlee neither reads nor closes the stream of a file that it skips.
      if (context.response) downloads.get(context.response)?.end();
    }
  });
  leaseLists(crawler, get);
  wrapRun(crawler, leased, crawl);
  return crawler;
}

/** Returns the name of a class, followed by those of its ancestors. */
function classNamesOf(type: { name: string }): string[] {
  const names = [type.name];
  for (let parent = Object.getPrototypeOf(type); parent; parent = Object.getPrototypeOf(parent))
    names.push(parent.name);
  return names;
}

/** Refuses the crawlers whose requests could bypass the forwarder. */
function checkSupported(classes: string[]): void {
  // All crawlers inherit from BasicCrawler, so only the class itself is refused.
  check(classes[0] !== "BasicCrawler", `BasicCrawler is not supported. ${USE_ANOTHER}`);
  for (const name of classes) check(!UNSUPPORTED.includes(name), `${name} is not supported. ${USE_ANOTHER}`);
}

/** Makes `run` check first that the HTTP client uses proxies, and abort the waiting pages at its end. */
function wrapRun(crawler: Crawler, leased: LeasedClient, crawl: Crawl): void {
  const run = crawler.run.bind(crawler);
  crawler.run = async (...parameters) => {
    // Each request checks this too, but then the whole queue would fail page by page.
    await leased.checkProxy("https:", "http:");
    return run(...parameters).finally(() => {
      // If Crawlee has only refused a second call of `run`, the first run goes on, and its pages must keep waiting.
      if (crawler.running) return;
      crawl.runEnd.abort(RUN_ENDED);
      crawl.runEnd = newRunEnd();
    });
  };
}

/** Returns the controller that aborts the waiting pages at the end of a run. */
function newRunEnd(): AbortController {
  const end = new AbortController();
  // Every waiting page listens to it.
  setMaxListeners(Infinity, end.signal);
  return end;
}

/**
 * Prolongs the lock of a request until the timer is cleared, because Crawlee 3 hands it out again when its lock ends.
 */
function keepLocked(crawler: Crawler, id: string): NodeJS.Timeout {
  // This fails for a request that has no lock, which then needs none.
  const prolong = () =>
    crawler.requestQueue?.client?.prolongRequestLock(id, { lockSecs: LOCK_SECONDS }).catch(() => {});
  return setInterval(prolong, (1000 * LOCK_SECONDS) / 2);
}
