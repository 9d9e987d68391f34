// Sends the navigations of Playwright and Puppeteer through the forwarder, and gives each browser context a session.
//
// Each navigation waits for a "turn", which is the forwarder's permission to send one request through one exit.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { isBadCertificate, isRefusal, type Reply } from "./attempt.js";
import { needsBody } from "./blocks.js";
import { BrowserCache, type DevTools } from "./browser-cache.js";
import { sendFromNode } from "./browser-control.js";
import { type BrowserPage, type BrowserResponse, Documents, POLL_MS } from "./browser-documents.js";
import { clientHeadersOf } from "./control-request.js";
import { anySignal } from "./deadline.js";
import { check, type LeaseOptions } from "./options.js";
import type { Sender } from "./page-state.js";
import type { Place } from "./places.js";
import type { Route } from "./relay.js";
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
type BrowserReply = Reply<BrowserResponse | null>;
type GotoOptions = { waitUntil?: unknown; timeout?: number };

/**
 * Whether a navigation has failed on the network. Browsers name a network error only in its message. They abort a
 * navigation for a download or another navigation.
 */
export function isNetworkError(error: unknown): boolean {
  return /net::ERR_(?!ABORTED|BLOCKED)|NS_ERROR_/.test(`${error}`);
}

/** What the caller of `takeTurns` provides for one page. */
interface Hooks extends Pick<Sender<Navigation, unknown>, "afterFailure" | "defer" | "isOfCrawler"> {
  /** Runs before each attempt. `signal` aborts when the page closes or its deadline passes. */
  prepare(route: Route, signal?: AbortSignal): unknown;
  cache: BrowserCache;
  /** Whether a failed challenge is retried. It is not if the program names a `session` or turns `raiseRefused` off. */
  retriesChallenges?: boolean;
  /**
   * The page's share of the crawler's concurrency. Only the first navigation gives it up while it waits for a turn,
   * because later navigations come from the program's request handler.
   */
  place?: Place;
}

/** Makes `page.goto` wait for a turn, report the response, and retry. */
export function takeTurns(page: BrowserPage, turns: Turns<Navigation>, hooks: Hooks): void {
  const tab = new Tab(page, turns, hooks);
  page.goto = (url, options) => tab.goto(url, options);
}

/** Carries out the navigations of one browser page. */
class Tab {
  /** The library's own `goto`, which takes no turn. */
  readonly #plainGoto: BrowserPage["goto"];
  readonly #closed = new AbortController();
  readonly #documents: Documents;
  /** Resolves when the cache is attached, or has turned out not to work in this browser. */
  readonly #cacheReady: Promise<DevTools | undefined>;
  /** The place for the first navigation. Later ones have none. */
  #place?: Place;
  /** The exit of the present attempt, which selects the files of the cache. */
  #exit = "";
  /** The URL of the last attempt of the present `goto`. */
  #attemptedUrl?: string;
  /** Only the browser knows which certificates it trusts, so control requests check them once it has rejected one. */
  #hasRejectedCertificate = false;

  constructor(
    private readonly page: BrowserPage,
    private readonly turns: Turns<Navigation>,
    private readonly hooks: Hooks,
  ) {
    const events = page as BrowserPage & NodeJS.EventEmitter;
    this.#place = hooks.place;
    this.#plainGoto = page.goto.bind(page);
    this.#documents = new Documents(events);
    events.on("request", (request) => {
      if (request.method() === "POST" && request.isNavigationRequest()) turns.loginMoves.hasBrowserLogin = true;
    });
    // Only Chromium offers what the cache needs.
    this.#cacheReady = hooks.cache.attach(page, () => this.#exit).catch(() => undefined);
    events.once("close", () => this.#closed.abort(new Error("the page was closed")));
  }

  /** Loads a page with all its attempts. It replaces the library's `goto`. */
  async goto(url: string, options?: GotoOptions): Promise<BrowserResponse | null> {
    check(URL.canParse(url), "page.goto needs a whole URL, such as https://shop.example.com/");
    if (!/^https?:/i.test(url)) return this.#plainGoto(url, options);
    this.#attemptedUrl = undefined;
    const sender: Sender<Navigation, BrowserResponse | null> = {
      send: async (request, user, exit, deadline) => {
        const route = { user, exit, host: hostOf(request.url) };
        await this.#clear();
        await this.hooks.prepare(route, anySignal(this.#closed.signal, deadline));
        return this.#send(request.url, exit, options);
      },
      afterFailure: this.hooks.afterFailure,
      sendControl: (control, _failed, user) => {
        const headers = clientHeadersOf(this.#documents.requestHeaders);
        return sendFromNode(this.turns.forwarder, { ...control, headers }, user, this.#hasRejectedCertificate);
      },
      isLocal: (error: Error) => this.#isLocal(error),
      defer: this.hooks.defer,
      isOfCrawler: this.hooks.isOfCrawler,
      place: this.#place,
      browser: true,
      signal: this.#closed.signal,
    };
    this.#place = undefined;
    const reply = await this.turns.load({ url, method: "GET" }, sender);
    return reply.value && Object.assign(reply.value, { block: reply.block });
  }

  /** Removes what an earlier attempt has left in the tab. */
  async #clear(): Promise<void> {
    const tools = await this.#cacheReady;
    // Otherwise a URL with a fragment would only scroll, and an old error page would look new.
    if (this.#attemptedUrl || this.#showsErrorPage()) await this.#plainGoto("about:blank");
    // Chromium may have cached the refusal.
    if (this.#attemptedUrl) await tools?.send("Network.setCacheDisabled", { cacheDisabled: true });
  }

  /** Makes one attempt at a page. */
  async #send(url: string, exit: string, options?: GotoOptions): Promise<BrowserReply> {
    this.#attemptedUrl = url;
    this.#exit = exit;
    this.#documents.forget();
    const response = await this.#plainGoto(url, options).catch((error) => this.#recover(error));
    this.#checkRedirect();
    return this.#followReloads(this.#documents.parsed ?? response, options);
  }

  /** Returns the response if `goto` has only failed for an error status without a body. Otherwise it throws. */
  async #recover(error: unknown): Promise<BrowserResponse> {
    this.#hasRejectedCertificate ||= isBadCertificate(error);
    if (isNetworkError(error)) {
      // Chromium shows its error page a moment later, which would interrupt the next navigation.
      for (let waited = 0; waited < ERROR_PAGE_MS && !this.#showsErrorPage(); waited += POLL_MS) await sleep(POLL_MS);
    }
    this.#checkRedirect();
    const { latest } = this.#documents;
    if (`${error}`.includes("ERR_HTTP_RESPONSE_CODE_FAILURE") && latest && latest.status() >= 400) return latest;
    throw error;
  }

  /** Waits while a refused page reloads itself, and returns the last response. */
  async #followReloads(first: BrowserResponse | null, options?: GotoOptions): Promise<BrowserReply> {
    let response = first;
    for (let reloads = 0; ; reloads++) {
      const reply = await this.#read(response);
      const mayReload = this.#mayReload(reply) && reloads < MAX_RELOADS;
      let next: BrowserResponse | undefined;
      if (response && mayReload) next = await this.#documents.next(response, this.#closed.signal);
      if (!next) return { ...reply, hasFailedChallenge: this.hooks.retriesChallenges };
      await waitForLoad(this.page, options);
      response = next;
    }
  }

  /** Whether another document may follow: this one may be a challenge, or was replaced before we could read it. */
  #mayReload(reply: BrowserReply): boolean {
    const { isGood, block } = this.turns.judge(reply);
    const wasReplaced = !reply.body && needsBody(reply) && reply.value !== this.#documents.latest;
    if (wasReplaced) return true;
    if (isGood) return false;
    return block ? ["browser", "either"].includes(block.helps) : !asksToWait(reply);
  }

  /** Converts the browser's response into a `Reply`. */
  async #read(response: BrowserResponse | null): Promise<BrowserReply> {
    const { page } = this;
    const head = { status: response?.status() ?? 304, headers: response?.headers() ?? {} };
    const body = needsBody(head) ? await this.#documents.source(response) : "";
    // A page has no content while its script is taking it elsewhere.
    const rendered = this.turns.options.rule ? await page.content().catch(() => "") : "";
    const wasRedirected = page.url() !== new URL(this.#attemptedUrl ?? "about:blank").href;
    return { url: page.url(), ...head, body, rendered, value: response, wasRedirected };
  }

  #showsErrorPage(): boolean {
    return this.page.url().startsWith("chrome-error:");
  }

  /** Throws if a redirect has led to a URL that cannot be leased, because no other exit would help. */
  #checkRedirect(): void {
    const { requestedUrl } = this.#documents;
    if (requestedUrl?.startsWith("http")) hostOf(requestedUrl);
  }

  /**
   * Whether an error says nothing about the exit or the site. That includes a timeout after the document has come,
   * which is the fault of something else that the page loads.
   */
  #isLocal(error: Error): boolean {
    if (error.name !== "TimeoutError") return !isNetworkError(error) && error.name !== "LeaseError";
    const response = this.#documents.latest;
    return response !== null && !isRefusal(response.status()) && !response.headers().location;
  }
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
    check(!given.rotate, "leave out rotate, because a browser context keeps its exit. Open several contexts instead");
    const { session = `browser-${randomUUID()}`, ...options } = given;
    this.#turns = new Turns({ session, ...options });
    this.#turns.loginMoves.hasBrowserLogin = Boolean(given.session);
    this.#retriesChallenges = !given.session && this.#turns.raisesRefused;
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
