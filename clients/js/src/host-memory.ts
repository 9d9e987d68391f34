// What the loop in turns.ts remembers about each host from one page to the next:
//
// - Which of its origins have served a page.
// - What the cookies of its refusals have achieved. cookies.ts explains the two remedies, a repetition and an offer.
// - What its responses look like, so that an unknown block page is noticed.
import { type Attempt, askedCookies, type Reply } from "./attempt.js";
import { HostCookies, newCookies } from "./cookies.js";
import type { PageRequest } from "./credentials.js";
import type { Turn } from "./forwarder.js";
import type { Exchange, PageState, Sender } from "./page-state.js";
import { Recent } from "./recent.js";
import { IDEMPOTENT_METHODS, isRobotsTxt } from "./request-kinds.js";
import { UnknownBlocks } from "./unknown-blocks.js";
import { hostOf, originOf } from "./urls.js";

/** The longest `Retry-After` for which a page keeps its turn, in order to send a new cookie back. */
const MAX_COOKIE_PAUSE_SECONDS = 5;
/** The number of hosts that we remember. */
const MAX_HOSTS = 500;

export class HostMemory<R extends PageRequest> {
  readonly #servingOrigins = new Recent<string, true>(MAX_HOSTS);
  readonly #unknownBlocks = new Recent<string, UnknownBlocks>(MAX_HOSTS);
  readonly #cookies = new Recent<string, HostCookies>(MAX_HOSTS);

  /** Whether the origin of a request has served a page other than robots.txt, without a fallback pool. */
  hasServed(request: R): boolean {
    return this.#servingOrigins.has(originOf(request));
  }

  /** Records that the program asks for a page with these headers, which may return a cookie that it was offered. */
  noteCall(host: string, headers: R["headers"], at: number): void {
    this.#cookies.get(host)?.noteCall(headers, at);
  }

  /** Records the result of the repetition that `repeatsWithCookie` has asked for. */
  noteRepeat(host: string, hasWorked: boolean): void {
    this.#cookiesOf(host).noteRepeat(hasWorked);
  }

  /** Keeps what a good response says about its host: that it serves pages, its cookies, and signs of a block. */
  learnFrom<T>({ turn, host, request }: Exchange<R, T>, reply: Reply<T>, sender: Sender<R, T>): void {
    if (sender.jar === "Program") {
      this.#cookiesOf(host).noteSuccess(request.headers, turn.proxy, newCookies(request.headers, reply.setCookies));
    }
    if (turn.fallback) return;
    if (reply.status === 200 && !isRobotsTxt(request)) this.#servingOrigins.set(originOf(request), true);
    this.#lookForUnknownBlock(request, turn, reply, sender.browser);
  }

  /** Compares a good response with those of other exits. */
  #lookForUnknownBlock(request: R, turn: Turn, reply: Reply<unknown>, isBrowser?: boolean): void {
    const host = hostOf(request.url);
    const site = this.#unknownBlocks.get(host) ?? new UnknownBlocks();
    this.#unknownBlocks.set(host, site);
    // A browser leaves the body empty unless we need it, and many sites answer every POST alike.
    const isComparable = request.method === "GET" && (reply.body || !isBrowser);
    site.add(turn.exitIP ?? turn.exit, turn.proxy, request.url, reply, isComparable ? reply.body : undefined);
  }

  #cookiesOf(host: string): HostCookies {
    const cookies = this.#cookies.get(host) ?? new HostCookies();
    this.#cookies.set(host, cookies);
    return cookies;
  }

  /** Whether a refused request goes through its exit once more, because the library's jar has got a new cookie. */
  repeatsWithCookie<T>(request: R, attempt: Attempt<T>, sender: Sender<R, T>): boolean {
    if (sender.jar !== "Library" || !askedCookies(request, attempt).length) return false;
    const isSafe = IDEMPOTENT_METHODS.includes(request.method) || (attempt.hadNoEffect && !sender.followsRedirects);
    const isSoon = (attempt.report.retryAfterSeconds ?? 0) <= MAX_COOKIE_PAUSE_SECONDS;
    return isSafe && isSoon && this.#cookiesOf(hostOf(request.url)).mayRepeat();
  }

  /** Whether the program gets a refusal at once, so that its own jar can store the new cookies. */
  offerCookie<T>({ sender, asking, attempts }: PageState<R, T>, { request, attempt, turn }: Exchange<R, T>): boolean {
    const cookies = sender.jar === "Program" ? askedCookies(request, attempt) : [];
    if (!cookies.length) return false;
    const host = hostOf(request.url);
    const page = { pageBeganAt: asking.beganAt, attempts, hasHostServed: this.hasServed(request) };
    return this.#cookiesOf(host).offer({ cookies, exit: turn.proxy, ...page });
  }
}
