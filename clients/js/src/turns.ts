// The loop of all adapters: take a turn, send the request, report the response, and do what the forwarder says.
//
// A "turn" is the forwarder's permission to send one request through one exit. A "page" is one URL with all its
// attempts, and a "hop" is a request that follows a redirect. A "control request" repeats a request that has worked
// before, to show whether the exit or the page is at fault. An "anonymous" one has no login, so that the forwarder can
// compare exits with it. A `Place` is a page's right to be one of those that load at a time.
//
// To follow a page, read `#load`. In each turn, `#send` sends a request, and `#handle` passes its result to `#accept` or
// `#reject`. These report it, and get the next turn. A page without a good response ends in `#giveUp`.
import { setTimeout as sleep } from "node:timers/promises";
import {
  type Attempt,
  askedCookies,
  describeFailure,
  isBadCertificate,
  isOddStatus,
  isRefusal,
  isRejectedReplay,
  type Loaded,
  marked,
  parseRetryAfter,
  type Reply,
  resultOf,
} from "./attempt.js";
import type { Block } from "./block-table.js";
import { warnOfBlock, warnOfRetriedChallenge } from "./block-warnings.js";
import { findBlock, type Head, isChallenge } from "./blocks.js";
import { HostCookies, newCookies, withNewValues } from "./cookies.js";
import { crawlLog, LONG_WAIT, seconds } from "./crawl-log.js";
import { frontPageOf, isSigned, type PageRequest, withoutLogin } from "./credentials.js";
import { anySignal, Deadline } from "./deadline.js";
import {
  BadUrlError,
  FATAL_REASONS,
  Forwarder,
  forwarderError,
  LeaseError,
  parseError,
  type Turn,
} from "./forwarder.js";
import { check, checkOptions, type LeaseOptions, RESULTS, type Result } from "./options.js";
import { limitOf } from "./own-limits.js";
import { type Asking, beginPage, type Exchange, type GivenUpBlock, type PageState, type Sender } from "./page-state.js";
import { Recent } from "./recent.js";
import { UnknownBlocks } from "./unknown-blocks.js";
import { hostOf } from "./urls.js";

const SAFE_METHODS = ["GET", "HEAD"];
const IDEMPOTENT_METHODS = [...SAFE_METHODS, "OPTIONS", "PUT", "DELETE"];
/** The longest `Retry-After` for which a page keeps its turn, in order to send a new cookie back. */
const MAX_COOKIE_PAUSE_SECONDS = 5;
/** Errors that waiting can remove, unless all their causes are permanent. */
const TEMPORARY_REASON = /^(NoProxyAvailable|NoForwarder|LeaseAPIUnavailable|ProxyUnreachable|\w+Exceeded|TooMany\w+)$/;
const PERMANENT_CAUSES = ["SiteBlocked", "TargetNotAllowed", "SchemeMismatch", "SessionExitGone", "RotatingExit"];
/** The time that a forwarder gets to begin listening, if it is started together with the crawler. */
const START_SECONDS = 5;
/** The pause before a page asks for a turn again after an error. */
const ASK_AGAIN_MS = 1000;
/** The time after its deadline that a page waits for its last report, so that the next page does not overtake that. */
const LAST_REPORT_MS = 250;
/** The time after which the log hears of a page that has not ended, so that a crawl without responses is not silent. */
const STALLED_MS = 30_000;
/**
 * The most errors after which a page asks for a new turn. The forwarder then counts its attempts from the start, so it
 * might never give the page up.
 */
const MAX_RESTARTS = 10;
/** The number of pages that may wait outside their places. Further ones only lend theirs, so memory stays bounded. */
const MAX_WAITING_PAGES = 1000;
/**
 * The most characters of a redirect's path that are reported. The forwarder only compares them, and reads no more than
 * 8 KiB.
 */
const MAX_PATH_LENGTH = 500;
/** The longest wait for a comparison of exits, by a program that already has its error page. */
const COMPARISON_SECONDS = 10;
/** The number of good requests of each host that are kept for control requests. */
const CONTROL_PAGES = 3;
/** The number of hosts whose control pages and answers we remember. */
const MAX_HOSTS = 500;

function isRobotsTxt({ url }: { url: string }): boolean {
  return new URL(url).pathname === "/robots.txt";
}

function proxyOf({ proxy, exitIP, exit }: Turn): string {
  return proxy ?? exitIP ?? exit;
}

/**
 * Returns what identifies the exit of a turn in the log. It is missing if each request may have another address. A
 * session has only one, even at a gateway.
 */
function addressOf({ gateway, exit, exitIP, proxy }: Turn, hasSession: boolean): string | undefined {
  if (gateway) return hasSession ? exit : undefined;
  return exitIP ?? proxy;
}

function countSuccess({ turn, address, host, started, attempt }: Exchange<unknown, unknown>, isPage: boolean): void {
  crawlLog.succeed(host, started, address, turn.limit, isPage, attempt.reply?.status, proxyOf(turn));
}

/** Whether this error only means that the page's site is queueing for a lease behind other sites of the crawl. */
function isInLine({ reason, causes }: LeaseError): boolean {
  const isShortage = ["QuotaExceeded", "LeaseAPIUnavailable"].includes(reason) || causes.includes("AtCapacity");
  return isShortage && Boolean(crawlLog.limitOfLine);
}

/** Moves a page to the request that its turn is for, and returns the chain that ends with that request. */
function planChain<R extends PageRequest, T>(page: PageState<R, T>): R[] {
  const { turn, refused } = page;
  if (turn.action === "Fetch") page.start = page.next;
  if (!refused) return page.next;
  // A control request is about the request that has failed.
  if (turn.action === "Control") return refused.chain;
  const repeatsFailedHop = turn.action === "Follow" && page.next === page.start;
  if (repeatsFailedHop) page.next = refused.chain;
  return page.next;
}

/** Returns the forwarder's error if waiting may remove it, and throws for any other. */
function temporaryError(error: unknown, target: string): LeaseError {
  if (!(error instanceof LeaseError)) throw error;
  // An invalid request means a bad host, because that is the only field that comes from the program.
  if (error.reason === "InvalidRequest") throw new BadUrlError(`the forwarder refuses ${target} (${error.message})`);
  if (!TEMPORARY_REASON.test(error.reason)) throw error;
  const isPermanent = error.causes.length > 0 && error.causes.every((cause) => PERMANENT_CAUSES.includes(cause));
  if (isPermanent) throw error;
  return error;
}

/** Adds the forwarder's message to a library's error, because libraries drop the details of a refused tunnel. */
function addDetails(error: Error, message: string): void {
  // Programs recognise the network errors of fetch by their exact message, and look for details in the cause.
  const detailed = error instanceof TypeError && error.cause instanceof Error ? error.cause : error;
  Reflect.set(detailed, "message", `${detailed.message} (${message})`);
}

function pause(milliseconds: number, signal?: AbortSignal): Promise<void> {
  return sleep(milliseconds, undefined, { signal }).catch(() => signal?.throwIfAborted());
}

/** Loads the pages of one `fetch`, crawler or browser context, with a turn from the forwarder for each request. */
export class Turns<R extends PageRequest> {
  readonly forwarder: Forwarder;
  /** Recent good requests for each host. */
  readonly #controls = new Recent<string, R[]>(MAX_HOSTS);
  readonly #unknownBlocks = new Recent<string, UnknownBlocks>(MAX_HOSTS);
  readonly #cookies = new Recent<string, HostCookies>(MAX_HOSTS);
  #waitingPages = 0;

  constructor(
    readonly options: LeaseOptions,
    readonly maxWaitingPages = MAX_WAITING_PAGES,
  ) {
    checkOptions(options);
    this.forwarder = new Forwarder(options);
  }

  findBlock(response: Head & Pick<Reply<unknown>, "body">): Block | undefined {
    return this.options.knownBlocks === false ? undefined : findBlock(response);
  }

  /** Asks the user's rule, then the table of blocks, and then the status. */
  judge(reply: Omit<Reply<unknown>, "value">, behind?: Block): { isGood: boolean; result?: Result; block?: Block } {
    const { url, status, headers, body = "", rendered } = reply;
    const result = this.options.rule?.({ url, status, headers, text: rendered ?? body.toString() }) || undefined;
    check(!result || RESULTS.includes(result), `rule must return ${RESULTS.join(", ")} or nothing, not ${result}`);
    if (result) return { isGood: result === "OK", result };
    const redirect = reply.wasRedirected ? this.findBlock({ status: 302, headers: { location: url } }) : undefined;
    const block = behind ?? this.findBlock(reply) ?? redirect;
    return block ? { isGood: false, result: "Banned", block } : { isGood: !isRefusal(status) };
  }

  /**
   * Judges the response to an anonymous request. An exception of the user's rule is ignored, because the rule may not
   * expect the front page, or a login form in place of its data.
   */
  #judgeTest(reply: Omit<Reply<unknown>, "value">): ReturnType<Turns<R>["judge"]> {
    try {
      return this.judge(reply);
    } catch {
      return { isGood: !isRefusal(reply.status) };
    }
  }

  /** Loads a page with all its attempts and redirects, and returns its last response. */
  async load<T>(first: R, sender: Sender<R, T>): Promise<Loaded<R, T>> {
    const target = hostOf(first.url);
    const started = seconds();
    this.#cookies.get(target)?.noteCall(first.headers, started);
    const deadline = new Deadline(target, this.options.deadline);
    const signal = anySignal(sender.signal, deadline.signal);
    const asking: Asking = {
      target,
      signal,
      place: sender.place,
      deadline,
      beganAt: started,
      fallbackDeadline: Infinity,
    };
    const notice = setTimeout(() => this.#tellOfLongWait(asking), 1000 * LONG_WAIT).unref();
    try {
      return await this.#load(first, { ...sender, signal }, asking);
    } finally {
      deadline.clear();
      clearTimeout(notice);
      if (deadline.hasPassed) crawlLog.expire(asking.target, started);
    }
  }

  /** Tells the log why a page has not ended yet, unless its first request is simply slow. */
  #tellOfLongWait({ target, deadline, lastFailure, obstacle, sendsSince }: Asking): void {
    if (sendsSince && !lastFailure) return;
    let reason = obstacle && `no proxy is free ("${obstacle}")`;
    if (lastFailure) reason = `its last attempt has failed ("${lastFailure}")`;
    let advice = deadline.signal ? "Its deadline bounds the wait." : "To bound such waits, set deadline.";
    if (lastFailure === "status 403") {
      advice += ' If your program handles a 403 itself, as for an expired token, let a rule return "OK" for it.';
    }
    crawlLog.tellOfLongWait(target, reason, advice, Boolean(lastFailure));
  }

  /**
   * Takes turns until the page has come or is given up. `behind` is a block that has redirected to the first request
   * and was given up, so the page gets one attempt.
   */
  async #load<T>(first: R, sender: Sender<R, T>, asking: Asking, behind?: GivenUpBlock<R>): Promise<Loaded<R, T>> {
    const { signal, place } = sender;
    asking.target = hostOf(first.url);
    asking.idempotent = IDEMPOTENT_METHODS.includes(first.method);
    await place?.enter(asking.target, signal);
    const stall = setInterval(() => crawlLog.wait(asking.target), STALLED_MS).unref();
    const turn = await this.#takeTurn(asking).catch((error) => {
      clearInterval(stall);
      throw error;
    });
    const page = beginPage(first, turn, sender, asking, behind);
    try {
      do {
        const exchange = await this.#send(page);
        const loaded = await this.#handle(page, exchange);
        if (loaded) return loaded;
      } while (!page.hasGivenBackTurn && page.turn.action !== "Stop");
    } catch (error) {
      await this.#reportInterruption(page);
      const canShowRefusal = page.refused?.reply?.body !== undefined && !sender.browser && !page.isRefusalStale;
      const hasLastResponse = asking.deadline.hasPassed && canShowRefusal;
      if (!hasLastResponse) throw signal?.aborted ? signal.reason : error;
    } finally {
      clearInterval(stall);
    }
    return this.#giveUp(page);
  }

  /** Sends what the turn asks for: the page's own request, or a control request. */
  async #send<T>(page: PageState<R, T>): Promise<Exchange<R, T>> {
    const { sender, asking, turn } = page;
    const planned = planChain(page);
    let request = planned.at(-1) as R;
    const host = hostOf(request.url);

    let control: R | undefined;
    if (turn.anonymous) control = this.#anonymousRequest(request, turn, sender, page.anonymousRequests);
    else if (turn.action === "Control") control = await asking.deadline.race(this.#renewControl(host, sender));
    const isControl = Boolean(control);
    const isRepetition = !isControl && page.usedRequests.has(request);
    page.usedRequests.add(request);
    if (isRepetition) request = await this.#renew(request, sender, asking);

    const started = seconds();
    const followsFailure = Boolean(page.refused);
    if (!isControl && !IDEMPOTENT_METHODS.includes(request.method)) page.isRefusalStale = true;
    let attempt = await this.#timedAttempt(page, control ?? request, started);
    if (!isControl && this.#repeatsWithCookie(request, attempt, sender)) {
      // The forwarder hears only of the second response, so that it does not blame the exit for the first.
      await pause(1000 * (attempt.report.retryAfterSeconds ?? 0), sender.signal);
      request = await this.#renew(request, sender, asking);
      attempt = await this.#timedAttempt(page, request, seconds());
      this.#cookiesOf(host).noteRepeat(Boolean(attempt.isGood));
    }
    page.usedRequests.add(request);
    if (!isControl) page.attempts++;

    const chain = [...planned.slice(0, -1), request];
    const address = addressOf(turn, this.forwarder.hasSession);
    const challenge = attempt.block && isChallenge(attempt.block) && !attempt.reply?.hasFailedChallenge;
    const isForProgram = challenge && this.forwarder.hasSession;
    const sent = { turn, address, host, request, chain, started, isControl, isRepetition, followsFailure };
    return { ...sent, attempt, challenge, isForProgram };
  }

  /** Makes an attempt in the page's turn. If it throws, `sendsSince` stays set, for the report of the interruption. */
  async #timedAttempt<T>(page: PageState<R, T>, request: R, started: number): Promise<Attempt<T>> {
    const { sender, asking, turn, behind } = page;
    asking.sendsSince = started;
    const attempt = await this.#attempt(request, turn, sender, asking.deadline, behind?.block);
    asking.sendsSince = undefined;
    return attempt;
  }

  /** Returns the page if the program gets this response. Otherwise the page has a new turn, or has given its turn back. */
  async #handle<T>(page: PageState<R, T>, exchange: Exchange<R, T>): Promise<Loaded<R, T> | undefined> {
    const { sender, refused } = page;
    const { request, attempt, isControl } = exchange;
    const isReplay = exchange.isRepetition && !sender.signsAgain?.(request);
    if (isReplay && refused && isRejectedReplay(request, refused, attempt)) {
      // Only the program can sign the request again, so it gets the failure that it would have got without us.
      await this.#giveBackTurn(page);
      return undefined;
    }
    const ownReply = isControl ? undefined : attempt.reply;
    if (ownReply) {
      const isOffered = this.#offerCookie(page, exchange);
      if (isOffered) {
        await this.#finish(page);
        return marked(ownReply, exchange.chain);
      }
    }
    this.#logExchange(page, exchange);
    if (ownReply && attempt.isGood) return await this.#accept(page, exchange, ownReply);
    await this.#reject(page, exchange);
    return undefined;
  }

  /** Tells the crawl's log of an exchange. A failure of the page's own request is counted only later. */
  #logExchange<T>(page: PageState<R, T>, exchange: Exchange<R, T>): void {
    const { browser, place } = page.sender;
    const { turn, host, isControl } = exchange;
    const { reply, block, isGood } = exchange.attempt;
    if (isGood && !turn.limit?.heldBack && place?.isWanted?.()) {
      crawlLog.holdBack(host, exchange.started, { by: "Concurrency" });
    }
    const showsChallenge = exchange.isForProgram && !browser;
    if (showsChallenge && reply && block) {
      if (isRefusal(reply.status)) warnOfRetriedChallenge(host, block, reply.status);
    }
    if (isControl && isGood && reply?.status === 200) countSuccess(exchange, false);
    page.hasControlFailed = isControl && !isGood;
    if (page.hasControlFailed) crawlLog.noteFailedControl(host, exchange.address);
    if (!isControl && !isGood) page.countFailure = this.#failureCounter(page, exchange);
  }

  /** Returns the function that counts this failure, once an answer of the forwarder asks for no more control requests. */
  #failureCounter<T>(page: PageState<R, T>, exchange: Exchange<R, T>): (answer: Partial<Turn>) => void {
    const { browser } = page.sender;
    const { host, request, attempt, isForProgram } = exchange;
    const { block } = attempt;
    let testsProxy = false;
    return (answer) => {
      testsProxy ||= answer.action === "Control" && answer.failure?.kind === "ProxyError";
      if (answer.action === "Control") return;
      page.countFailure = undefined;
      // The control request has shown that the proxy works, so the 402 came from the site, and is no failure.
      if (testsProxy && !page.hasControlFailed) return;
      const isNeverLost = page.behind || isForProgram || isRobotsTxt(request);
      const isLost = answer.action === "Stop" && !isNeverLost;
      const isRetry = (exchange.followsFailure && !page.hasControlFailed) || isRobotsTxt(request);
      const facts = { proxy: proxyOf(exchange.turn), isLost, isRetry, lacksControl: !this.#controls.has(host) };
      const failure = { ...describeFailure(attempt, answer, browser), ...facts };
      page.asking.lastFailure = failure.answer;
      crawlLog.fail(host, exchange.started, exchange.address, failure);
      if (block && !isForProgram && crawlLog.keepsRefusing(host)) warnOfBlock(host, block, "everyExit", browser);
    };
  }

  /** Reports a good response to the page's own request. Returns the page, unless the response is a redirect. */
  async #accept<T>(
    page: PageState<R, T>,
    exchange: Exchange<R, T>,
    reply: Reply<T>,
  ): Promise<Loaded<R, T> | undefined> {
    const { sender, asking } = page;
    const { turn, host, request, chain } = exchange;
    const { report } = exchange.attempt;
    this.#learnFrom(exchange, reply, sender);
    const hop = await sender.follow?.(chain, reply);
    // If a redirect stays on its host, only its end shows whether that host serves this exit.
    if (!hop || hostOf(hop.url) !== host) countSuccess(exchange, !hop && !isRobotsTxt(request));
    if (hop) {
      await this.#reportRedirect(page, exchange, hop);
      return undefined;
    }
    asking.deadline.clear();
    const mayCompare = isOddStatus(reply.status) && this.forwarder.knowsFrontPage && !sender.browser;
    if (sender.defer) sender.defer(() => this.#finish(page, report));
    else if (mayCompare) await this.#reportErrorPage(request, turn, report, sender, asking);
    else await this.#finish(page, report);
    return marked(reply, chain);
  }

  /** Keeps what a good response says about its host: a page for control requests, cookies, and signs of a block. */
  #learnFrom<T>({ turn, host, request }: Exchange<R, T>, reply: Reply<T>, sender: Sender<R, T>): void {
    const canRepeat = request.method === "GET" && reply.status === 200 && reply.body !== undefined;
    const worksOnce = isSigned(request) && !sender.signsAgain?.(request);
    const isTypical = !turn.fallback && !isRobotsTxt(request);
    if (canRepeat && !worksOnce && isTypical) this.#rememberControl(host, request);
    if (sender.jar === "Program") this.#followProgramsJar(request, reply, turn);
    if (!turn.fallback) this.#lookForUnknownBlock(request, turn, reply, sender.browser);
  }

  /** Reports a redirect, and takes the turn for `hop`, which is the request that follows it. */
  async #reportRedirect<T>(page: PageState<R, T>, exchange: Exchange<R, T>, hop: R): Promise<void> {
    const { sender, asking } = page;
    page.next = [...exchange.chain, hop];
    asking.target = hostOf(hop.url);
    asking.idempotent = IDEMPOTENT_METHODS.includes(hop.method);
    await sender.place?.enter(asking.target, sender.signal);
    const retry = SAFE_METHODS.includes(exchange.request.method);
    const fields = { id: page.turn.id, ...exchange.attempt.report, retry, target: asking.target };
    const redirect = asking.target + new URL(hop.url).pathname.slice(0, MAX_PATH_LENGTH);
    page.turn = await this.#ask(asking, fields, { redirect }).catch((error) => this.#takeTurn(asking, error));
  }

  /** Discards the response to a control request or a failed one, and lets the forwarder say how the page goes on. */
  async #reject<T>(page: PageState<R, T>, exchange: Exchange<R, T>): Promise<void> {
    const { attempt, chain, isControl } = exchange;
    await attempt.reply?.discard?.();
    if (!page.refused || !isControl) {
      page.refused = { ...attempt, chain };
      page.isRefusalStale = false;
    }
    if (attempt.block && !isControl) page.blockPages++;
    const isOwnChallenge = exchange.isForProgram && !isControl;
    const needsNoRetry = page.sender.browser || !isRefusal(attempt.reply?.status ?? 0);
    if (isOwnChallenge && needsNoRetry && !this.forwarder.knowsNewFields) {
      // An older forwarder would retry the challenge and might move the session, so it gets the turn back unused.
      page.countFailure?.({});
      await this.#giveBackTurn(page);
    } else {
      await this.#reportAndAskAgain(page, exchange, page.refused);
    }
  }

  /** Reports a control request or a failed one, and takes the page's next turn. */
  async #reportAndAskAgain<T>(page: PageState<R, T>, exchange: Exchange<R, T>, refused: Attempt<T>): Promise<void> {
    const { sender, asking, turn } = page;
    const { browser } = sender;
    const { host, request, attempt } = exchange;
    page.next = page.start;
    asking.target = hostOf((page.start.at(-1) as R).url);
    await sender.place?.enter(asking.target, sender.signal);
    const idempotent = IDEMPOTENT_METHODS.includes(request.method);
    const hadNoEffect = refused.hadNoEffect && !sender.followsRedirects;
    const retry = !page.behind && (idempotent || hadNoEffect);
    const fields = { id: turn.id, ...attempt.report, retry, browser, control: retry && this.#controls.has(host) };
    const mayBeOutage = !refused.reply && performance.now() < page.outageEnd;
    const newFields = this.#newFieldsOfFailure(sender, exchange);
    const restart = (error: unknown) => this.#restart(page, error, { retry, mayBeOutage });
    page.turn = await this.#ask(asking, fields, newFields, page.countFailure).catch(restart);
  }

  /** Returns the fields of a failure's report that not every forwarder knows. An older one would refuse them. */
  #newFieldsOfFailure<T>(sender: Sender<R, T>, { turn, request, attempt, challenge }: Exchange<R, T>): object {
    const fields: Record<string, unknown> = {
      idempotent: IDEMPOTENT_METHODS.includes(request.method),
      robotsTxt: isRobotsTxt(request),
      block: attempt.block?.name,
      challenge,
      hop: turn.hop,
    };
    if (turn.anonymousControl) {
      fields.anonymousControl = true;
      fields.impatient = !sender.isOfCrawler && this.options.wait === undefined;
      fields.badCertificate = isBadCertificate(attempt.error);
    }
    if (this.forwarder.knowsFrontPage && !sender.browser) fields.frontPage = true;
    return fields;
  }

  /** Takes a new turn after the forwarder has answered a report with an error, or stops the page. */
  #restart<T>(
    page: PageState<R, T>,
    error: unknown,
    { retry, mayBeOutage }: { retry: boolean; mayBeOutage: boolean },
  ): Turn | Promise<Turn> {
    if (!(error instanceof LeaseError) || error.reason === "InvalidRequest") throw error;
    if (error.causes.includes("FallbackPool")) this.#checkFallbackDeadline(page.asking, error);
    else if (!mayBeOutage) page.restarts++;
    const givesUp = !retry || page.restarts > MAX_RESTARTS;
    page.countFailure?.({ action: givesUp ? "Stop" : "Fetch" });
    if (givesUp) return { ...page.turn, action: "Stop" };
    return this.#takeTurn(page.asking, error.reason === "UnknownTurn" ? undefined : error);
  }

  /** Ends the turn of a page that an error, a signal or its deadline has interrupted. */
  #reportInterruption<T>(page: PageState<R, T>): Promise<unknown> {
    const { asking, turn } = page;
    const { deadline, sendsSince } = asking;
    if (!deadline.hasPassed) return this.#finish(page);
    let report = {};
    if (sendsSince) {
      // The proxy may hang, so the forwarder hears of a request that the deadline has cut off. The request counts as
      // failed only if it has had more than half of the page's time.
      const hasHadTime = seconds() > sendsSince + (this.options.deadline ?? 0) / 2;
      report = { result: "Error", retry: false, cutOff: turn.anonymousControl && hasHadTime };
      if (hasHadTime) {
        const failure = {
          kind: "NoResponse",
          proxy: proxyOf(turn),
          answer: "no response within the deadline",
        } as const;
        crawlLog.fail(asking.target, sendsSince, addressOf(turn, this.forwarder.hasSession), failure);
      }
    }
    return Promise.race([this.#finish(page, report), sleep(LAST_REPORT_MS, undefined, { ref: false })]);
  }

  /** Ends the turn. If this report is lost, the forwarder forgets the turn by itself, so the page does not fail. */
  #finish<T>({ turn, sender }: PageState<R, T>, report: object = {}): Promise<unknown> {
    return this.forwarder.turn({ id: turn.id, browser: sender.browser, ...report }).catch(() => {});
  }

  /** Ends the turn without a report, so that the page is given up with its last refusal. */
  #giveBackTurn<T>(page: PageState<R, T>): Promise<unknown> {
    page.hasGivenBackTurn = true;
    return this.#finish(page);
  }

  /** Returns or throws what the program gets for a page that has had no good response. */
  #giveUp<T>(page: PageState<R, T>): Loaded<R, T> | Promise<Loaded<R, T>> {
    const { sender, asking, turn, refused } = page;
    if (!refused) throw new LeaseError("NoResponse", turn.message ?? `this page of ${asking.target} was given up`);
    const { reply, error, report, chain, block } = refused;
    const wasRetried = page.blockPages > 1;
    if (reply && block) return this.#giveUpBlock(marked(reply, chain, block), block, wasRetried, sender, asking);
    if (reply && (reply.status >= 400 || this.options.raiseRefused === false)) return marked(reply, chain);
    if (reply) {
      const text = `your rule still says ${report.result} for this page of ${asking.target}, whose status is ${reply.status}`;
      throw new LeaseError("PageRefused", text);
    }
    if (turn.message && error instanceof Error && !(error instanceof LeaseError)) addDetails(error, turn.message);
    throw error;
  }

  /**
   * Reports a response with a status such as 451. After several of them, the forwarder asks for a comparison of exits,
   * which is carried out here. The program gets its page in any case.
   */
  async #reportErrorPage<T>(request: R, turn: Turn, report: object, sender: Sender<R, T>, asking: Asking) {
    const control = this.#controls.has(hostOf(request.url));
    const offered = { idempotent: SAFE_METHODS.includes(request.method), anonymousControl: true, frontPage: true };
    const deadline = new Deadline(asking.target, COMPARISON_SECONDS);
    const comparing = { ...asking, deadline, signal: anySignal(sender.signal, deadline.signal) };
    const requests = new Map<string, R>();
    let latestTurn = turn;
    try {
      latestTurn = await this.#ask(comparing, { id: latestTurn.id, ...report, control }, offered);
      while (latestTurn.action === "Control") {
        const test = this.#anonymousRequest(request, latestTurn, sender, requests);
        const attempt = await this.#attempt(test, latestTurn, sender, deadline);
        await attempt.reply?.discard?.();
        latestTurn = await this.#ask(comparing, { id: latestTurn.id, ...attempt.report });
      }
    } catch {
      // A failed comparison is ignored, because the next error pages cause another one.
    }
    deadline.clear();
    if (latestTurn.action !== "Stop") await this.forwarder.turn({ id: latestTurn.id }).catch(() => {});
  }

  /**
   * Ends a page that has stayed a block page. The program may answer the challenge itself, so it gets the page that it
   * would get without the table of blocks.
   */
  async #giveUpBlock<T>(loaded: Loaded<R, T>, block: Block, wasRetried: boolean, sender: Sender<R, T>, asking: Asking) {
    const { chain } = loaded;
    const request = chain.at(-1) as R;
    const host = hostOf(request.url);
    const extent = this.#controls.has(host) && !crawlLog.keepsRefusing(host) ? "somePages" : "everyExit";
    if (!isRobotsTxt(request)) warnOfBlock(host, block, wasRetried ? extent : "page", sender.browser);
    if (this.options.raiseRefused) {
      const text = `${host} answers this page with ${block.title} (${block.name})`;
      throw Object.assign(new LeaseError("PageRefused", text), { block: block.name });
    }
    const hop = await sender.follow?.(chain, loaded);
    return hop ? this.#load(hop, sender, asking, { chain, block }) : loaded;
  }

  /** Compares a good response with those of other exits. */
  #lookForUnknownBlock(request: R, turn: Turn, reply: Reply<unknown>, isBrowser?: boolean): void {
    const host = hostOf(request.url);
    const site = this.#unknownBlocks.get(host) ?? new UnknownBlocks();
    this.#unknownBlocks.set(host, site);
    // A browser leaves the body empty unless we need it, and many sites answer every POST alike.
    const isComparable = request.method === "GET" && (reply.body || !isBrowser);
    site.add(turn.exitIP ?? turn.exit, proxyOf(turn), request.url, reply, isComparable ? reply.body : undefined);
  }

  /** Sends one request and judges its response. It throws only errors that say nothing about the exit or the site. */
  async #attempt<T>(
    request: R,
    turn: Turn,
    sender: Sender<R, T>,
    deadline: Deadline,
    behind?: Block,
  ): Promise<Attempt<T>> {
    let reply: Reply<T>;
    try {
      reply = await deadline.race(sender.send(request, turn.user, turn.exitIP ?? turn.user, deadline.signal));
      // The forwarder answers in a site's place only for plain HTTP. A site that imitates it must not end the crawl.
      const error = reply.url.startsWith("http:") && forwarderError(reply.headers);
      if (error && !FATAL_REASONS.includes(error.reason)) throw error;
    } catch (error) {
      if (sender.signal?.aborted || error instanceof BadUrlError || sender.isLocal?.(error)) throw error;
      const hadNoEffect = error instanceof LeaseError && error.reason !== "NoResponse";
      return { error, hadNoEffect, report: { result: "Error" } };
    }
    const { status, headers } = reply;
    const { isGood, result, block } = turn.anonymous ? this.#judgeTest(reply) : this.judge(reply, behind);
    if (!isGood || turn.action === "Control") await sender.keepCookies?.(request, reply);
    const retryAfterSeconds = block ? undefined : parseRetryAfter(`${headers["retry-after"]}`);
    // A block page with a status such as 200 does not show that the site has left a POST undone.
    const hadNoEffect = block ? status === 403 || status === 429 : (result ?? resultOf(status)) !== "Error";
    return { reply, isGood, block, hadNoEffect, report: { result, httpStatus: status, retryAfterSeconds } };
  }

  /** Asks for a turn until there is an exit. `error` is the forwarder's answer if a report has asked already. */
  async #takeTurn(asking: Asking, error?: unknown): Promise<Turn> {
    const { target, signal } = asking;
    let askedAt = Infinity;
    const start = performance.now();
    while (true) {
      if (error) {
        const temporary = temporaryError(error, target);
        const startLimit = this.forwarder.hasAnswered ? Infinity : START_SECONDS;
        const patience = Math.min(this.options.wait ?? Infinity, startLimit);
        if (performance.now() - start >= 1000 * patience) throw temporary;
        asking.obstacle = isInLine(temporary) ? undefined : temporary.message;
        if (asking.obstacle && this.forwarder.hasAnswered) crawlLog.wait(target, asking.obstacle);
        // A page that only queues for a lease skips the pause, so that it is asking when its lease comes.
        const mayHurry = !asking.obstacle && performance.now() > askedAt + ASK_AGAIN_MS;
        if (!mayHurry) await this.#stepAside(asking, () => pause(ASK_AGAIN_MS, signal));
      }
      askedAt = performance.now();
      try {
        return await this.#ask(asking, { target });
      } catch (caught) {
        error = caught;
      }
    }
  }

  /** Sends fields to the forwarder, and waits for as long as it says. The result is never `Wait`. */
  async #ask(asking: Asking, fields: object, newFields: object = {}, onAnswer?: (turn: Turn) => void): Promise<Turn> {
    const { target, signal } = asking;
    const started = seconds();
    // Only an answer shows whether the forwarder knows the field `idempotent`. So before a first POST, we get an answer
    // by ending a turn that does not exist.
    if (!asking.idempotent && !this.forwarder.knowsProtocol) await this.forwarder.turn({ id: "none" }, signal);
    let turn = await this.forwarder.turn(fields, signal, { idempotent: asking.idempotent, ...newFields, wait: true });
    onAnswer?.(turn);
    const askAgain = () => this.forwarder.turn({ id: turn.id, target }, signal, { wait: true });
    const wait = async () => {
      while (turn.seconds) {
        asking.obstacle = turn.message;
        if (turn.message) crawlLog.wait(target, turn.message);
        const error = parseError(turn.error ?? "");
        if (error) this.#checkFallbackDeadline(asking, error);
        await pause(1000 * turn.seconds, signal);
        turn = await askAgain();
      }
    };
    try {
      while (turn.action === "Wait") {
        await this.#stepAside(asking, wait);
        if (turn.action === "Wait") turn = await askAgain();
      }
      const limit = limitOf(turn, this.forwarder.hasSession);
      if (limit) crawlLog.holdBack(target, started, limit);
      return turn;
    } catch (error) {
      await this.forwarder.turn({ id: turn.id }).catch(() => {});
      throw error;
    }
  }

  /**
   * Frees the page's place while it waits. Above `maxWaitingPages`, no new page may take that place. But a waiting page
   * still can, because the forwarder may choose any of them to test whether the host is back.
   */
  async #stepAside({ place, target, signal }: Asking, wait: () => Promise<void>): Promise<void> {
    if (!place) return wait();
    this.#waitingPages++;
    if (this.#waitingPages <= this.maxWaitingPages) place.leave();
    else place.lend();
    try {
      await wait();
    } finally {
      await place.enter(target, signal).finally(() => this.#waitingPages--);
    }
  }

  /** Throws the error of a fallback pool once the option `wait` has passed since the first one. */
  #checkFallbackDeadline(asking: Asking, error: LeaseError): void {
    const now = performance.now();
    asking.fallbackDeadline = Math.min(asking.fallbackDeadline, now + 1000 * (this.options.wait ?? Infinity));
    if (now >= asking.fallbackDeadline) throw error;
  }

  /**
   * Returns the request that the library would send now in place of this one, with its present cookies and signature.
   */
  async #renew<T>(request: R, sender: Sender<R, T>, { deadline }: Asking): Promise<R> {
    return sender.renew ? deadline.race(Promise.resolve(sender.renew(request))) : request;
  }

  /** Returns the next control request for a host, renewed if that is possible. */
  async #renewControl<T>(host: string, sender: Sender<R, T>): Promise<R | undefined> {
    const request = this.#nextControl(host);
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
  #anonymousRequest<T>(failed: R, { frontPage }: Turn, sender: Sender<R, T>, chosen: Map<string, R>): R {
    const key = `${new URL(failed.url).origin} ${Boolean(frontPage)}`;
    let request = chosen.get(key);
    if (!request) {
      let anonymous: R;
      if (frontPage) {
        anonymous = frontPageOf(failed);
      } else {
        const model = this.#nextControl(hostOf(failed.url)) ?? failed;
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
  #repeatsWithCookie<T>(request: R, attempt: Attempt<T>, sender: Sender<R, T>): boolean {
    if (sender.jar !== "Library" || !askedCookies(request, attempt).length) return false;
    const isSafe = IDEMPOTENT_METHODS.includes(request.method) || (attempt.hadNoEffect && !sender.followsRedirects);
    const isSoon = (attempt.report.retryAfterSeconds ?? 0) <= MAX_COOKIE_PAUSE_SECONDS;
    return isSafe && isSoon && this.#cookiesOf(hostOf(request.url)).mayRepeat();
  }

  /** Whether the program gets a refusal at once, so that its own jar can store the new cookies. */
  #offerCookie<T>({ sender, asking, attempts }: PageState<R, T>, { request, attempt, turn }: Exchange<R, T>): boolean {
    const cookies = sender.jar === "Program" ? askedCookies(request, attempt) : [];
    if (!cookies.length) return false;
    const host = hostOf(request.url);
    const page = { pageBeganAt: asking.beganAt, attempts, hasHostServed: this.#controls.has(host) };
    return this.#cookiesOf(host).offer({ cookies, exit: proxyOf(turn), ...page });
  }

  /**
   * Updates the cookies of the control requests. We cannot read the program's jar, but we see what a good page puts
   * into it.
   */
  #followProgramsJar({ url, headers }: R, reply: Reply<unknown>, turn: Turn): void {
    const host = hostOf(url);
    const cookies = newCookies(headers, reply.setCookies);
    this.#cookiesOf(host).noteSuccess(headers, proxyOf(turn), cookies);
    const controls = this.#controls.get(host);
    if (!controls || !cookies.length) return;
    const update = (control: R) => ({ ...control, headers: withNewValues(control.headers ?? {}, headers, cookies) });
    this.#controls.set(host, controls.map(update));
  }

  /** Keeps a good request for later control requests. */
  #rememberControl(host: string, request: R): void {
    this.#controls.set(host, [request, ...(this.#controls.get(host) ?? [])].slice(0, CONTROL_PAGES));
  }

  /**
   * Returns the next control request for a host. They alternate, because one of their pages may have become forbidden.
   */
  #nextControl(host: string): R | undefined {
    const requests = this.#controls.get(host);
    const next = requests?.shift();
    if (next) requests?.push(next);
    return next;
  }
}
