// Tells the crawl's log what happens in the turns of the loop in turns.ts.
//
// A failure is counted late, because only the forwarder's answer says whether its page is lost:
// `logExchange` stores a function in `page.countFailure`, and the loop calls that with the answers to its reports.
import { type Attempt, describeFailure, isRefusal } from "./attempt.js";
import { warnOfBlock, warnOfRetriedChallenge } from "./block-warnings.js";
import { crawlLog } from "./crawl-log.js";
import type { PageRequest } from "./credentials.js";
import type { Turn } from "./forwarder.js";
import type { HostMemory } from "./host-memory.js";
import type { Asking, Exchange, PageState } from "./page-state.js";
import { isRobotsTxt } from "./request-kinds.js";
import { hostOf, originOf } from "./urls.js";

/**
 * Returns what identifies the exit of a turn in the log. It is missing if each request may have another address. A
 * session has only one, even at a gateway.
 */
export function addressOf({ gateway, exit, exitIP, proxy }: Turn, hasSession: boolean): string | undefined {
  if (gateway) return hasSession ? exit : undefined;
  return exitIP ?? proxy;
}

/** Counts a request that has worked. Redirects and robots.txt are no pages. */
export function countSuccess(
  { turn, address, host, request, started, attempt }: Exchange<PageRequest, unknown>,
  isPage: boolean,
): void {
  crawlLog.succeed(host, started, address, turn.limit, isPage, attempt.reply?.status, turn.proxy);
  crawlLog.noteOrigin(host, originOf(request));
}

/** Tells the log why a page has not ended yet, unless its first request is simply slow. */
export function tellOfLongWait({ target, deadline, lastFailure, obstacle, sendsSince }: Asking): void {
  if (sendsSince && !lastFailure) return;
  let reason = obstacle && `it gets no proxy ("${obstacle}")`;
  if (lastFailure) reason = `its last attempt has failed ("${lastFailure}")`;
  let advice = deadline.signal ? "Its deadline bounds the wait." : "To bound such waits, set deadline.";
  if (lastFailure === "status 403") {
    advice += ' If your program handles a 403 itself, as for an expired token, let a rule return "OK" for it.';
  }
  crawlLog.tellOfLongWait(target, reason, advice, Boolean(lastFailure));
}

/** Tells the crawl's log of an exchange. A failure is counted only later. */
export function logExchange<R extends PageRequest, T>(
  page: PageState<R, T>,
  exchange: Exchange<R, T>,
  hosts: HostMemory<R>,
): void {
  const { browser, place } = page.sender;
  const { turn, host } = exchange;
  const { reply, block, isGood } = exchange.attempt;
  if (isGood && !turn.limit?.heldBack && place?.isWanted?.()) {
    crawlLog.holdBack(host, exchange.started, { by: "Concurrency" });
  }
  const showsChallenge = exchange.isForProgram && !browser;
  if (showsChallenge && reply && block) {
    if (isRefusal(reply.status)) warnOfRetriedChallenge(host, block, reply.status);
  }
  page.hasControlFailed = false;
  if (!isGood) page.countFailure = failureCounter(page, exchange, hosts);
}

/** Tells the crawl's log of the control request of the page's present turn. */
export function logControl<R extends PageRequest, T>(
  page: PageState<R, T>,
  failed: R,
  { isGood, reply }: Attempt<unknown>,
  { address, started }: Pick<Exchange<R, T>, "address" | "started">,
): void {
  const { limit, proxy } = page.turn;
  const host = hostOf(failed.url);
  page.hasControlFailed = !isGood;
  if (!isGood) crawlLog.noteFailedControl(host, address);
  else if (reply?.status === 200) crawlLog.succeed(host, started, address, limit, false, reply.status, proxy);
}

/** Returns the function that counts this failure, once an answer of the forwarder asks for no more control requests. */
function failureCounter<R extends PageRequest, T>(
  page: PageState<R, T>,
  exchange: Exchange<R, T>,
  hosts: HostMemory<R>,
): (answer: Partial<Turn>) => void {
  const { browser } = page.sender;
  const { host, request, attempt, isForProgram } = exchange;
  const { block } = attempt;
  let testsProxy = false;
  let isFromSite: boolean | undefined;
  return (answer) => {
    // The first answer is about this attempt, whereas a later `failure` may be that of a control request.
    isFromSite ??= Boolean(attempt.reply) && !answer.failure;
    testsProxy ||= answer.action === "Control" && answer.failure?.kind === "ProxyError";
    if (answer.action === "Control") return;
    page.countFailure = undefined;
    // The control request has shown that the proxy works, so the 402 came from the site, and is no failure.
    if (testsProxy && !page.hasControlFailed) return;
    const isNeverLost = page.behind || isForProgram || isRobotsTxt(request);
    const isLost = answer.action === "Stop" && !isNeverLost;
    const isRetry = (exchange.followsFailure && !page.hasControlFailed) || isRobotsTxt(request);
    const facts = { proxy: exchange.turn.proxy, isLost, isRetry, lacksControl: !hosts.hasServed(request) };
    const description = describeFailure(attempt, isFromSite ? {} : answer, browser);
    const failure = { ...description, ...facts, origin: originOf(request) };
    page.asking.lastFailure = failure.answer;
    crawlLog.fail(host, exchange.started, exchange.address, failure);
    if (block && !isForProgram && crawlLog.keepsRefusing(host)) warnOfBlock(host, block, "everyExit", browser);
  };
}
