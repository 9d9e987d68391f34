// What the loop in turns.ts remembers about each host from one page to the next:
//
// - Requests that have worked, for each origin. A "control request" repeats one, to show whether an exit or a page is
//   at fault. An "anonymous" one has no login, so that the forwarder can compare exits with it.
// - What the cookies of its refusals have achieved. cookies.ts explains the two remedies, a repetition and an offer.
// - What its responses look like, so that an unknown block page is noticed.
import { type Attempt, askedCookies, type Reply } from "./attempt.js";
import { HostCookies, newCookies, withNewValues } from "./cookies.js";
import { frontPageOf, isSigned, type PageRequest, withoutLogin } from "./credentials.js";
import type { Turn } from "./forwarder.js";
import type { Exchange, PageState, Sender } from "./page-state.js";
import { Recent } from "./recent.js";
import { IDEMPOTENT_METHODS, isRobotsTxt, SAFE_METHODS } from "./request-kinds.js";
import { UnknownBlocks } from "./unknown-blocks.js";
import { hostOf, originOf } from "./urls.js";

/** The longest `Retry-After` for which a page keeps its turn, in order to send a new cookie back. */
const MAX_COOKIE_PAUSE_SECONDS = 5;
/** The number of good requests of each origin that are kept for control requests. */
const CONTROL_PAGES = 3;
/** The number of hosts whose control pages and answers we remember. */
const MAX_HOSTS = 500;

export class HostMemory<R extends PageRequest> {
  /** Recent good requests for each origin. */
  readonly #controls = new Recent<string, R[]>(MAX_HOSTS);
  readonly #unknownBlocks = new Recent<string, UnknownBlocks>(MAX_HOSTS);
  readonly #cookies = new Recent<string, HostCookies>(MAX_HOSTS);

  /** Whether the origin of a request has served one that a control request could repeat. */
  hasControl(request: R): boolean {
    return this.#controls.has(originOf(request));
  }

  /** Records that the program asks for a page with these headers, which may return a cookie that it was offered. */
  noteCall(host: string, headers: R["headers"], at: number): void {
    this.#cookies.get(host)?.noteCall(headers, at);
  }

  /** Records the result of the repetition that `repeatsWithCookie` has asked for. */
  noteRepeat(host: string, hasWorked: boolean): void {
    this.#cookiesOf(host).noteRepeat(hasWorked);
  }

  /** Keeps what a good response says about its host: a page for control requests, cookies, and signs of a block. */
  learnFrom<T>({ turn, request }: Exchange<R, T>, reply: Reply<T>, sender: Sender<R, T>): void {
    const canRepeat = request.method === "GET" && reply.status === 200 && reply.body !== undefined;
    const worksOnce = isSigned(request) && !sender.signsAgain?.(request);
    const isTypical = !turn.fallback && !isRobotsTxt(request);
    if (canRepeat && !worksOnce && isTypical) this.#rememberControl(request);
    if (sender.jar === "Program") this.#followProgramsJar(request, reply, turn);
    if (!turn.fallback) this.#lookForUnknownBlock(request, turn, reply, sender.browser);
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

  /** Returns the next control request for the origin of a failed request, renewed if that is possible. */
  async renewControl<T>(failed: R, sender: Sender<R, T>): Promise<R | undefined> {
    const request = this.#nextControl(failed);
    try {
      return request && sender.renew ? await sender.renew(request) : request;
    } catch {
      // A hook may refuse a page that is done already. That must not fail the page that is being tested.
      return request;
    }
  }

  /**
   * Returns the request for an anonymous turn. All anonymous turns of a page send the same request, which `chosen`
   * keeps, so that exits can be compared.
   */
  anonymousRequest<T>(failed: R, { frontPage }: Turn, sender: Sender<R, T>, chosen: Map<string, R>): R {
    const key = `${originOf(failed)} ${Boolean(frontPage)}`;
    let request = chosen.get(key);
    if (!request) {
      let anonymous: R;
      if (frontPage) {
        anonymous = frontPageOf(failed);
      } else {
        const model = this.#nextControl(failed) ?? failed;
        anonymous = SAFE_METHODS.includes(model.method) ? withoutLogin(model) : frontPageOf(failed);
      }
      request = sender.isolate?.(anonymous) ?? anonymous;
      chosen.set(key, request);
    }
    return request;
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
    const page = { pageBeganAt: asking.beganAt, attempts, hasHostServed: this.hasControl(request) };
    return this.#cookiesOf(host).offer({ cookies, exit: turn.proxy, ...page });
  }

  /**
   * Updates the cookies of the control requests. We cannot read the program's jar, but we see what a good page puts
   * into it.
   */
  #followProgramsJar(request: R, reply: Reply<unknown>, turn: Turn): void {
    const { url, headers } = request;
    const host = hostOf(url);
    const cookies = newCookies(headers, reply.setCookies);
    this.#cookiesOf(host).noteSuccess(headers, turn.proxy, cookies);
    const controls = this.#controls.get(originOf(request));
    if (!controls || !cookies.length) return;
    const update = (control: R) => ({ ...control, headers: withNewValues(control.headers ?? {}, headers, cookies) });
    this.#controls.set(originOf(request), controls.map(update));
  }

  /** Keeps a good request for later control requests. */
  #rememberControl(request: R): void {
    const origin = originOf(request);
    this.#controls.set(origin, [request, ...(this.#controls.get(origin) ?? [])].slice(0, CONTROL_PAGES));
  }

  /**
   * Returns the next control request for an origin. They alternate, because one of their pages may have become forbidden.
   */
  #nextControl(failed: R): R | undefined {
    const requests = this.#controls.get(originOf(failed));
    const next = requests?.shift();
    if (next) requests?.push(next);
    return next;
  }
}
