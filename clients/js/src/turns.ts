// The loop of all adapters: take a turn, send the request, report the response, and do what the forwarder says.
//
// A "turn" is the forwarder's permission to send one request through one exit. A "page" is one URL with all its
// attempts, and a "hop" is a request that follows a redirect. A "control request" asks for the front page, to show
// whether the exit or the page is at fault. A `Place` is a page's right to be one of those that load at a time.
//
// To follow a page, read `#load`. In each turn, `#send` sends the page's request, and `#handle` passes its result to
// `#accept` or `#reject`. These report it, and get the next turn. A turn for a control request goes to `#testExit`
// instead. A page without a good response ends in `#giveUp`.
//
// A page has one turn at a time, `page.turn`. A report ends it. With `#asker.ask`, the answer to that report is the
// next turn, whereas after `#finish` the page has none. Before it asks, a page enters its place at the next host.
import { setTimeout as sleep } from "node:timers/promises";
import {
  type Attempt,
  isBadCertificate,
  isOddStatus,
  isRejectedReplay,
  type Loaded,
  marked,
  type Reply,
} from "./attempt.js";
import type { Block } from "./block-table.js";
import { warnOfBlock } from "./block-warnings.js";
import { type Head, isChallenge } from "./blocks.js";
import { crawlLog, LONG_WAIT, seconds } from "./crawl-log.js";
import type { PageRequest } from "./credentials.js";
import { anySignal, Deadline } from "./deadline.js";
import { Download } from "./download.js";
import { Forwarder, LeaseError, type Turn } from "./forwarder.js";
import { HostMemory } from "./host-memory.js";
import { Judge, type Judgement } from "./judge.js";
import { LoginMoves } from "./login-moves.js";
import { LoginSigns } from "./login-signs.js";
import type { LeaseOptions } from "./options.js";
import {
  type Asking,
  beginPage,
  type Exchange,
  type GivenUpBlock,
  type PageState,
  type Refusal,
  type Sender,
} from "./page-state.js";
import { locationOf } from "./redirects.js";
import { IDEMPOTENT_METHODS, isRobotsTxt, SAFE_METHODS } from "./request-kinds.js";
import { pause, TurnAsker } from "./turn-asker.js";
import { addressOf, countSuccess, logControl, logExchange, tellOfLongWait } from "./turn-log.js";
import { hostOf, originOf } from "./urls.js";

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

/**
 * Moves a page to the request that its turn is for, and returns the chain that ends with that request. After a failure,
 * `page.next` is `page.start` itself, so a retry begins there unless the action `Follow` asks for the failed hop.
 */
function planChain<R extends PageRequest, T>(page: PageState<R, T>): R[] {
  const { turn, refused } = page;
  if (turn.action === "Fetch") page.start = page.next;
  if (!refused) return page.next;
  const repeatsFailedHop = turn.action === "Follow" && page.next === page.start;
  if (repeatsFailedHop) page.next = refused.chain;
  return page.next;
}

/** Returns the target of a redirect as the forwarder gets it, without the query. */
function hostAndPath(url: URL): string {
  return hostOf(url.href) + url.pathname.slice(0, MAX_PATH_LENGTH);
}

/** Returns where a control request is redirected to. An invalid `Location` must not fail the page that is tested. */
function reportedLocation(reply: Reply<unknown>): string | undefined {
  try {
    const url = locationOf(reply);
    return url && hostAndPath(url);
  } catch {
    return undefined;
  }
}

/** Makes the next turn of a page one for this request. */
function aimAt(asking: Asking, request: PageRequest): void {
  asking.target = hostOf(request.url);
  asking.origin = originOf(request);
}

/** Adds the forwarder's message to a library's error, because libraries drop the details of a refused tunnel. */
function addDetails(error: Error, message: string): void {
  // Programs recognise the network errors of fetch by their exact message, and look for details in the cause.
  const detailed = error instanceof TypeError && error.cause instanceof Error ? error.cause : error;
  Reflect.set(detailed, "message", `${detailed.message} (${message})`);
}

/** Loads the pages of one `fetch`, crawler or browser context, with a turn from the forwarder for each request. */
export class Turns<R extends PageRequest> {
  readonly #asker: TurnAsker;
  readonly #hosts = new HostMemory<R>();
  readonly #judge: Judge;
  readonly #logins = new LoginSigns();
  readonly loginMoves: LoginMoves;
  /** Whether a block page that is given up is an error. Otherwise the program gets it, and may answer a challenge. */
  readonly raisesRefused: boolean;

  constructor(
    readonly options: LeaseOptions,
    readonly forwarder = new Forwarder(options),
    maxWaitingPages = MAX_WAITING_PAGES,
  ) {
    this.#asker = new TurnAsker(this.forwarder, options, maxWaitingPages);
    this.#judge = new Judge(options);
    this.loginMoves = new LoginMoves(this.forwarder);
    this.raisesRefused = options.raiseRefused ?? true;
  }

  /** Returns the known block that a response shows, unless the option `knownBlocks` is off. */
  findBlock(response: Head & Pick<Reply<unknown>, "body">): Block | undefined {
    return this.#judge.findBlock(response);
  }

  /** Judges a response as the loop would, but reports nothing. */
  judge(reply: Omit<Reply<unknown>, "value">, behind?: Block): Judgement {
    return this.#judge.judge(reply, behind);
  }

  /** Loads a page with all its attempts and redirects, and returns its last response. */
  async load<T>(first: R, sender: Sender<R, T>): Promise<Loaded<R, T>> {
    const target = hostOf(first.url);
    const started = seconds();
    this.#hosts.noteCall(target, first.headers, started);
    const deadline = new Deadline(target, this.options.deadline);
    const signal = anySignal(sender.signal, deadline.signal);
    const asking: Asking = {
      target,
      origin: originOf(first),
      signal,
      place: sender.place,
      deadline,
      beganAt: started,
      fallbackDeadline: Infinity,
    };
    const notice = setTimeout(() => tellOfLongWait(asking), 1000 * LONG_WAIT).unref();
    try {
      return await this.#load(first, { ...sender, signal }, asking);
    } finally {
      deadline.clear();
      clearTimeout(notice);
      if (deadline.hasPassed) crawlLog.expire(asking.target, started);
    }
  }

  /**
   * Takes turns until the page has come or is given up. `behind` is a block that has redirected to the first request
   * and was given up, so the page gets one attempt.
   */
  async #load<T>(first: R, sender: Sender<R, T>, asking: Asking, behind?: GivenUpBlock<R>): Promise<Loaded<R, T>> {
    const { signal, place } = sender;
    aimAt(asking, first);
    asking.idempotent = IDEMPOTENT_METHODS.includes(first.method);
    asking.credentials = this.#logins.hasCredentials(first);
    await place?.enter(asking.target, signal);
    const stall = setInterval(() => crawlLog.wait(asking.target), STALLED_MS).unref();
    const turn = await this.#asker.takeTurn(asking).catch((error) => {
      clearInterval(stall);
      throw error;
    });
    const page = beginPage(first, turn, sender, asking, behind);
    try {
      do {
        if (page.refused && page.turn.action === "Control") {
          await this.#testExit(page, page.refused);
          continue;
        }
        const loaded = await this.#handle(page, await this.#send(page));
        if (loaded) return loaded;
      } while (!page.hasGivenBackTurn && page.turn.action !== "Stop");
    } catch (error) {
      await this.#reportInterruption(page);
      // At the deadline, the program gets the last refusal if we still have all of it, and otherwise the timeout.
      const canShowRefusal = page.refused?.reply?.body !== undefined && !sender.browser && !page.isRefusalStale;
      const hasLastResponse = asking.deadline.hasPassed && canShowRefusal;
      if (!hasLastResponse) throw signal?.aborted ? signal.reason : error;
    } finally {
      clearInterval(stall);
    }
    return this.#giveUp(page);
  }

  /** Sends the page's own request. */
  async #send<T>(page: PageState<R, T>): Promise<Exchange<R, T>> {
    const { sender, asking, turn } = page;
    const planned = planChain(page);
    let request = planned.at(-1) as R;
    const host = hostOf(request.url);

    const isRepetition = page.usedRequests.has(request);
    page.usedRequests.add(request);
    if (isRepetition) request = await this.#renew(request, sender, asking);

    const started = seconds();
    const followsFailure = Boolean(page.refused);
    if (!IDEMPOTENT_METHODS.includes(request.method)) page.isRefusalStale = true;
    let attempt = await this.#timedAttempt(page, request, started);
    if (this.#hosts.repeatsWithCookie(request, attempt, sender)) {
      // The forwarder hears only of the second response, so that it does not blame the exit for the first.
      this.#logins.record(request, attempt);
      await pause(1000 * (attempt.report.retryAfterSeconds ?? 0), sender.signal);
      request = await this.#renew(request, sender, asking);
      attempt = await this.#timedAttempt(page, request, seconds());
      this.#hosts.noteRepeat(host, Boolean(attempt.isGood));
    }
    page.usedRequests.add(request);
    page.attempts++;

    const chain = [...planned.slice(0, -1), request];
    const address = addressOf(turn, this.forwarder.hasSession);
    const challenge = attempt.block && isChallenge(attempt.block) && !attempt.reply?.hasFailedChallenge;
    const isForProgram = challenge && this.forwarder.hasSession && !this.raisesRefused;
    const sent = { turn, address, host, request, chain, started, isRepetition, followsFailure };
    const robotsTxt = isRobotsTxt(request) || undefined;
    const report = { ...attempt.report, ...this.#logins.record(request, attempt), robotsTxt };
    const exchange = { ...sent, attempt, report, challenge, isForProgram };
    if (!this.options.rotate) this.loginMoves.note(exchange, report);
    return exchange;
  }

  /** Makes an attempt in the page's turn. If it throws, `sendsSince` stays set, for the report of the interruption. */
  async #timedAttempt<T>(page: PageState<R, T>, request: R, started: number): Promise<Attempt<T>> {
    const { sender, asking, turn, behind } = page;
    asking.sendsSince = started;
    const reminder = this.#asker.keepOpen(turn);
    const sending = this.#judge.attempt(request, turn, sender, asking.deadline, behind?.block);
    const attempt = await sending.finally(() => clearInterval(reminder));
    asking.sendsSince = undefined;
    return attempt;
  }

  /** Returns the page if the program gets this response. Otherwise the page has a new turn, or has given its turn back. */
  async #handle<T>(page: PageState<R, T>, exchange: Exchange<R, T>): Promise<Loaded<R, T> | undefined> {
    const { sender, refused } = page;
    const { request, attempt } = exchange;
    const { reply } = attempt;
    const isReplay = exchange.isRepetition && !sender.signsAgain?.(request);
    if (isReplay && refused && isRejectedReplay(request, refused, attempt)) {
      // Only the program can sign the request again, so it gets the failure that it would have got without us.
      await this.#giveBackTurn(page);
      return undefined;
    }
    if (reply && this.#hosts.offerCookie(page, exchange)) {
      await this.#finish(page);
      return marked(reply, exchange.chain);
    }
    logExchange(page, exchange, this.#hosts);
    if (reply && attempt.isGood) return await this.#accept(page, exchange, reply);
    await this.#reject(page, exchange);
    return undefined;
  }

  /** Reports a good response to the page's own request. Returns the page, unless the response is a redirect. */
  async #accept<T>(
    page: PageState<R, T>,
    exchange: Exchange<R, T>,
    reply: Reply<T>,
  ): Promise<Loaded<R, T> | undefined> {
    const { sender, asking } = page;
    const { turn, host, request, chain, report } = exchange;
    this.#hosts.learnFrom(exchange, reply, sender);
    const hop = await sender.follow?.(chain, reply);
    // If a redirect stays on its host, only its end shows whether that host serves this exit.
    if (!hop || hostOf(hop.url) !== host) countSuccess(exchange, !hop && !isRobotsTxt(request));
    if (hop) {
      await this.#reportRedirect(page, exchange, hop);
      return undefined;
    }
    asking.deadline.clear();
    if (reply.discard) {
      const download = new Download();
      const answer = await this.#finish(page, { ...report, stream: true });
      void download.keepLease(this.forwarder, answer?.id);
      return { ...marked(reply, chain), download };
    }
    const mayCompare = isOddStatus(reply.status) && !sender.browser;
    if (sender.defer) {
      const reminder = this.#asker.keepOpen(turn);
      sender.defer(() => {
        clearInterval(reminder);
        return this.#finish(page, report);
      });
    } else if (mayCompare) await this.#reportErrorPage(request, turn, report, sender, asking);
    else await this.#finish(page, report);
    return marked(reply, chain);
  }

  /** Reports a redirect, and takes the turn for `hop`, which is the request that follows it. */
  async #reportRedirect<T>(page: PageState<R, T>, exchange: Exchange<R, T>, hop: R): Promise<void> {
    const { sender, asking } = page;
    page.next = [...exchange.chain, hop];
    aimAt(asking, hop);
    asking.idempotent = IDEMPOTENT_METHODS.includes(hop.method);
    asking.credentials = this.#logins.hasCredentials(hop);
    await sender.place?.enter(asking.target, sender.signal);
    const retry = SAFE_METHODS.includes(exchange.request.method);
    const redirect = hostAndPath(new URL(hop.url));
    const fields = { id: page.turn.id, ...exchange.report, retry, target: asking.origin, redirect };
    page.turn = await this.#asker.ask(asking, fields).catch((error) => this.#asker.takeTurn(asking, error));
  }

  /** Discards a failed response, and lets the forwarder say how the page goes on. */
  async #reject<T>(page: PageState<R, T>, { attempt, chain, challenge, report }: Exchange<R, T>): Promise<void> {
    await attempt.reply?.discard?.();
    page.sender.afterFailure?.(attempt);
    page.refused = { ...attempt, chain };
    page.isRefusalStale = false;
    if (attempt.block) page.blockPages++;
    await this.#reportAndAskAgain(page, page.refused, {
      ...report,
      block: attempt.block?.name,
      challenge,
      impatient: !page.sender.isOfCrawler && this.options.wait === undefined,
      badCertificate: isBadCertificate(attempt.error),
    });
  }

  /** Sends the control request that the forwarder has asked for after a failure, and reports it. */
  async #testExit<T>(page: PageState<R, T>, refused: Refusal<R, T>): Promise<void> {
    const { sender, asking, turn } = page;
    const failed = refused.chain.at(-1) as R;
    const started = seconds();
    asking.sendsSince = started;
    const attempt = await this.#judge.control(failed, turn, sender, asking.deadline);
    asking.sendsSince = undefined;
    logControl(page, failed, attempt, { address: addressOf(turn, this.forwarder.hasSession), started });
    const location = attempt.reply && reportedLocation(attempt.reply);
    await this.#reportAndAskAgain(page, refused, { ...attempt.report, block: attempt.block?.name, location });
  }

  /** Reports a control request or a failed one, and takes the page's next turn. */
  async #reportAndAskAgain<T>(page: PageState<R, T>, refused: Refusal<R, T>, report: object): Promise<void> {
    const { sender, asking, turn } = page;
    const request = refused.chain.at(-1) as R;
    page.next = page.start;
    aimAt(asking, page.start.at(-1) as R);
    await sender.place?.enter(asking.target, sender.signal);
    const idempotent = IDEMPOTENT_METHODS.includes(request.method);
    const hadNoEffect = refused.hadNoEffect && !sender.followsRedirects;
    const retry = !page.behind && (idempotent || hadNoEffect);
    const ofPage = { idempotent, retry, browser: sender.browser, robotsTxt: isRobotsTxt(request), hop: turn.hop };
    const fields = { id: turn.id, ...report, ...ofPage, frontPage: true };
    const mayBeOutage = !refused.reply && performance.now() < page.outageEnd;
    const restart = (error: unknown) => this.#restart(page, error, { retry, mayBeOutage });
    page.turn = await this.#asker.ask(asking, fields, page.countFailure).catch(restart);
  }

  /** Takes a new turn after the forwarder has answered a report with an error, or stops the page. */
  #restart<T>(
    page: PageState<R, T>,
    error: unknown,
    { retry, mayBeOutage }: { retry: boolean; mayBeOutage: boolean },
  ): Turn | Promise<Turn> {
    if (!(error instanceof LeaseError) || error.reason === "InvalidRequest") throw error;
    if (error.causes.includes("FallbackPool")) this.#asker.checkFallbackDeadline(page.asking, error);
    else if (!mayBeOutage) page.restarts++;
    const givesUp = !retry || page.restarts > MAX_RESTARTS;
    page.countFailure?.({ action: givesUp ? "Stop" : "Fetch" });
    if (givesUp) return { ...page.turn, action: "Stop" };
    // If the forwarder has only forgotten the turn, there is no reason to pause before asking again.
    return this.#asker.takeTurn(page.asking, error.reason === "UnknownTurn" ? undefined : error);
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
      report = { result: "Error", retry: false, cutOff: turn.action !== "Control" && hasHadTime };
      if (hasHadTime) {
        const failure = {
          kind: "NoResponse",
          proxy: turn.proxy,
          origin: asking.origin,
          answer: "no response within the deadline",
        } as const;
        crawlLog.fail(asking.target, sendsSince, addressOf(turn, this.forwarder.hasSession), failure);
      }
    }
    return Promise.race([this.#finish(page, report), sleep(LAST_REPORT_MS, undefined, { ref: false })]);
  }

  /** Ends the page's turn without asking for another one. */
  #finish<T>({ turn, sender }: PageState<R, T>, report?: object): Promise<Turn | undefined> {
    return this.#asker.finish(turn, report && { browser: sender.browser, ...report });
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
    if (reply && (reply.status >= 400 || !this.raisesRefused)) return marked(reply, chain);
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
    const deadline = new Deadline(asking.target, COMPARISON_SECONDS);
    const comparing = { ...asking, deadline, signal: anySignal(sender.signal, deadline.signal) };
    let latestTurn = turn;
    try {
      latestTurn = await this.#asker.ask(comparing, { id: latestTurn.id, ...report, frontPage: true });
      while (latestTurn.action === "Control") {
        const attempt = await this.#judge.control(request, latestTurn, sender, deadline);
        latestTurn = await this.#asker.ask(comparing, { id: latestTurn.id, ...attempt.report });
      }
    } catch {
      // A failed comparison is ignored, because the next error pages cause another one.
    }
    deadline.clear();
    if (latestTurn.action !== "Stop") await this.#asker.finish(latestTurn);
  }

  /**
   * Ends a page that has stayed a block page. A program that answers challenges gets the page that it would get without
   * the table of blocks.
   */
  async #giveUpBlock<T>(loaded: Loaded<R, T>, block: Block, wasRetried: boolean, sender: Sender<R, T>, asking: Asking) {
    const { chain } = loaded;
    const request = chain.at(-1) as R;
    const host = hostOf(request.url);
    const extent = this.#hosts.hasServed(request) && !crawlLog.keepsRefusing(host) ? "somePages" : "everyExit";
    const unretried = this.raisesRefused ? "failedPage" : "page";
    if (!isRobotsTxt(request)) warnOfBlock(host, block, wasRetried ? extent : unretried, sender.browser);
    if (this.raisesRefused) {
      const remedy = isChallenge(block) ? ". If your program answers challenges, set raiseRefused to false" : "";
      const text = `${host} answers this page with ${block.title} (${block.name})${remedy}`;
      throw Object.assign(new LeaseError("PageRefused", text), { block: block.name });
    }
    const hop = await sender.follow?.(chain, loaded);
    return hop ? this.#load(hop, sender, asking, { chain, block }) : loaded;
  }

  /**
   * Returns the request that the library would send now in place of this one, with its present cookies and signature.
   */
  async #renew<T>(request: R, sender: Sender<R, T>, { deadline }: Asking): Promise<R> {
    return sender.renew ? deadline.race(Promise.resolve(sender.renew(request))) : request;
  }
}
