// Sends the navigations of Playwright and Puppeteer through the forwarder, and gives each browser context a session.
//
// Each navigation waits for a "turn", which is the forwarder's permission to send one request through one exit. A
// "control request" is one for a page that has worked before, with which the forwarder tests an exit.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import type { Reply } from "./attempt.js";
import { needsBody } from "./blocks.js";
import { BrowserCache } from "./browser-cache.js";
import { type BrowserPage, type BrowserResponse, Documents, POLL_MS } from "./browser-documents.js";
import { check, type LeaseOptions } from "./options.js";
import type { Sender } from "./page-state.js";
import type { Place } from "./places.js";
import { Turns } from "./turns.js";
import { hostOf } from "./urls.js";

/** The longest wait for Chromium's own error page after a network error. */
const ERROR_PAGE_MS = 5000;
/**
 * The most reloads that are followed, because a challenge that the browser does not pass may reload itself for ever.
 */
const MAX_RELOADS = 3;

export type { BrowserPage };
export type Navigation = { url: string; method: string };
type GotoOptions = { waitUntil?: unknown; timeout?: number };

/**
 * Whether a navigation has failed on the network. Browsers name a network error only in its message. They abort a
 * navigation for a download or another navigation.
 */
export function isNetworkError(error: unknown): boolean {
  return /net::ERR_(?!ABORTED|BLOCKED)|NS_ERROR_/.test(`${error}`);
}

/** What the caller of `takeTurns` provides for one page. */
interface Hooks extends Pick<Sender<Navigation, unknown>, "defer" | "isOfCrawler"> {
  /** Runs before each attempt, with the proxy user name of its turn. */
  prepare(user: string): unknown;
  cache: BrowserCache;
  /** Whether a failed challenge is retried. It is set with the option `raiseRefused`, unless `session` is given. */
  retriesChallenges?: boolean;
  /**
   * The page's share of the crawler's concurrency. Only the first navigation gives it up while it waits for a turn,
   * because later navigations come from the program's request handler.
   */
  place?: Place;
}

/** Makes `page.goto` wait for a turn, report the response, and retry. */
export function takeTurns(page: BrowserPage, turns: Turns<Navigation>, hooks: Hooks): void {
  let { place } = hooks;
  const goto = page.goto.bind(page);
  const closed = new AbortController();
  const events = page as BrowserPage & NodeJS.EventEmitter;
  const documents = new Documents(events);
  /** The exit of the present attempt, which selects the files of the cache. */
  let exit = "";
  /** The URL of the last attempt of the present `goto`. */
  let shown: string | undefined;
  // Only Chromium offers what the cache needs.
  const caching = hooks.cache.attach(page, () => exit).catch(() => {});
  /** Converts the browser's response into a `Reply`. */
  const read = async (value: BrowserResponse | null): Promise<Reply<BrowserResponse | null>> => {
    const head = { status: value?.status() ?? 304, headers: value?.headers() ?? {} };
    const body = needsBody(head) ? await documents.source(value) : "";
    // A page has no content while its script is taking it elsewhere.
    const rendered = turns.options.rule ? await page.content().catch(() => "") : "";
    const wasRedirected = page.url() !== new URL(shown ?? "about:blank").href;
    return { url: page.url(), ...head, body, rendered, value, wasRedirected };
  };
  /** Waits while a refused page reloads itself, and returns the last response. */
  const follow = async (first: BrowserResponse | null, options?: GotoOptions) => {
    let value = first;
    for (let reloads = 0; ; reloads++) {
      const reply = await read(value);
      const { isGood, block } = turns.judge(reply);
      const wasReplaced = !reply.body && needsBody(reply) && value !== documents.latest;
      const mayBeChallenge = block ? ["browser", "either"].includes(block.helps) : !asksToWait(reply);
      const mayPass = !isGood && mayBeChallenge;
      const mayReload = (mayPass || wasReplaced) && reloads < MAX_RELOADS;
      let next: BrowserResponse | undefined;
      if (value && mayReload) next = await documents.next(value, closed.signal);
      if (!next) return { ...reply, hasFailedChallenge: hooks.retriesChallenges };
      await waitForLoad(page, options);
      value = next;
    }
  };
  /** Throws if a redirect has led to a URL that cannot be leased, because no other exit would help. */
  const checkRedirect = () => {
    if (documents.requestedUrl?.startsWith("http")) hostOf(documents.requestedUrl);
  };
  events.once("close", () => closed.abort(new Error("the page was closed")));
  page.goto = async (url, options) => {
    check(URL.canParse(url), "page.goto needs a whole URL, such as https://shop.example.com/");
    if (!/^https?:/i.test(url)) return goto(url, options);
    shown = undefined;
    const send = async ({ url }: Navigation, user: string, exitName: string) => {
      // The tab is cleared, or else a URL with a fragment would only scroll, and an old error page would look new.
      if (shown || page.url().startsWith("chrome-error:")) await goto("about:blank");
      await Promise.all([hooks.prepare(user), caching]);
      shown = url;
      exit = exitName;
      documents.forget();
      const value = await goto(url, options).catch(async (error) => {
        // Chromium shows its error page a moment later, which would interrupt the next navigation.
        for (let waited = 0; isNetworkError(error) && waited < ERROR_PAGE_MS; waited += POLL_MS) {
          if (page.url().startsWith("chrome-error:")) break;
          await sleep(POLL_MS);
        }
        checkRedirect();
        const { latest } = documents;
        if (`${error}`.includes("ERR_HTTP_RESPONSE_CODE_FAILURE") && latest && latest.status() >= 400) return latest;
        throw error;
      });
      checkRedirect();
      return follow(documents.parsed ?? value, options);
    };
    // An error is "local" if it says nothing about the exit or the site. That includes a timeout after the document
    // has come, which is the fault of something else that the page loads.
    const isLocal = (error: Error) => {
      if (error.name === "TimeoutError") return documents.latest?.status() === 200;
      return !isNetworkError(error) && error.name !== "LeaseError";
    };
    const sender = {
      send,
      isLocal,
      defer: hooks.defer,
      isOfCrawler: hooks.isOfCrawler,
      place,
      browser: true,
      signal: closed.signal,
    };
    place = undefined;
    const reply = await turns.load({ url, method: "GET" }, sender);
    // The caller must not take the page of a control request for its own.
    if (shown !== url) await goto("about:blank");
    return reply.value && Object.assign(reply.value, { block: reply.block });
  };
}

/**
 * Whether a response is an outage or a rate limit, which no reload will mend. Many ordinary error pages have a script,
 * and waiting for them to reload would waste time.
 */
function asksToWait({ status, headers }: Reply<unknown>): boolean {
  return [500, 502, 504].includes(status) || "retry-after" in headers;
}

/** After a reload, waits for what the caller of `goto` has asked for. Puppeteer has no method for that. */
async function waitForLoad(page: object, { waitUntil = "load", timeout }: GotoOptions = {}): Promise<void> {
  const waiting = page as Partial<
    Record<"waitForLoadState" | "waitForFunction", (...parameters: unknown[]) => unknown>
  >;
  if (waitUntil === "commit" || waitUntil === "domcontentloaded") return;
  await (waiting.waitForLoadState?.(waitUntil, { timeout }) ??
    waiting.waitForFunction?.('document.readyState === "complete"', timeout === undefined ? {} : { timeout }));
}

/** The session of one browser context. Without the option `session`, it gets a random name. */
export class BrowserSession {
  /** The proxy that the context has to use. */
  readonly proxy: { server: string; username: string; password: string };
  readonly #turns: Turns<Navigation>;
  readonly #cache = new BrowserCache();
  #isPortChecked = false;
  readonly #retriesChallenges: boolean;

  constructor(given: LeaseOptions = {}) {
    const { session = `browser-${randomUUID()}`, ...options } = given;
    this.#turns = new Turns({ session, ...options });
    this.#retriesChallenges = !given.session && Boolean(options.raiseRefused);
    const { origin, user, password } = this.#turns.forwarder;
    this.proxy = { server: origin, username: user, password };
  }

  /** Makes `page.goto` wait for a turn, report the response, and retry. */
  attach(page: BrowserPage): void {
    const prepare = async () => {
      this.#isPortChecked ||= await this.#turns.forwarder.asksForUserName();
      check(this.#isPortChecked, "forwarder must name the port that asks for a user name, or contexts share exits");
    };
    takeTurns(page, this.#turns, { prepare, cache: this.#cache, retriesChallenges: this.#retriesChallenges });
  }
}
