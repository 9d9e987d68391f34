// Decides when the log gets which lines: once a minute, when a site begins to fail, and when the process ends.
// It is a port of `crawl_log.py` of the Python client.
//
// `Counts` are the figures of a minute or of the whole crawl. An "own limit" is one of our settings that slows the
// crawl down.

import { Counts, type Failure, FEW_REQUESTS, type Limit } from "./log-counts.js";
import { check } from "./options.js";
import { describeLimit, isOfPool, type OwnLimit } from "./own-limits.js";
import { Recent } from "./recent.js";
import { SiteLog, stateOf } from "./site-log.js";
import { isProblem, NO_PAGES, STATES, type State, VERDICTS } from "./site-verdicts.js";

/** The time between two regular lines about a site. */
const LINE_MS = 60_000;
/** The seconds after which a page that still waits says why. */
export const LONG_WAIT = 10;
/**
 * With more than FEW_LINES busy sites, the log has their total and the FEW_LINES worst ones. It is also the most
 * problems that are announced within a minute.
 */
const FEW_LINES = 5;
/** The number of sites that are remembered. The total also counts those that were forgotten. */
const MAX_SITES = 1000;
/** After a waiting site has got its lease, the queue of sites that wait for leases counts as moving for this long. */
const MOVING_SECONDS = 10;

/** The line of one site, with what it is sorted by. */
interface Row {
  site: SiteLog;
  state: State;
  line: string;
  requests: number;
}

/** Whether a line is about the present minute or about the whole crawl. */
type Period = "minute" | "summary";

type Write = (line: string, isProblem: boolean) => void;
let usersLog: Write | undefined;
/** A program that has turned off the warnings of Node.js gets no other lines on stderr either. */
const IS_QUIET =
  process.env.NODE_NO_WARNINGS === "1" ||
  [...process.execArgv, ...(process.env.NODE_OPTIONS ?? "").split(" ")].includes("--no-warnings");

/** Gives the lines about the crawl to this function. By default they go to stderr, and problems are a `LeaseWarning`. */
export function setLog(write: Write): void {
  check(typeof write === "function", "setLog needs a function, such as (line) => console.log(line)");
  usersLog = write;
}

export function warn(line: string): void {
  if (usersLog) usersLog(line, true);
  else process.emitWarning(line, "LeaseWarning");
}

/** The time of the monotonic clock, in seconds. */
export function seconds(): number {
  return performance.now() / 1000;
}

export class CrawlLog {
  readonly #sites = new Recent<string, SiteLog>(MAX_SITES);
  /** The counts of all sites, for the whole crawl and for this minute. `#activate` gives them their real start. */
  readonly #total = new Counts(Infinity);
  #minute = new Counts(Infinity);
  /** Whether a failing proxy has been named in this minute. */
  #hasNamedProxy = false;
  /** The number of new problems that were announced in this minute. */
  #announcements = 0;
  /** The long waits that were explained. A key is an own limit, or a host and whether its page had failed. */
  readonly #longWaits = new Set<string>();
  /** Ends each minute. It is missing while the crawl is idle. */
  #timer?: NodeJS.Timeout;
  #isOver = false;
  /** The limit of the pool for which a site has last waited, and when it got its lease. */
  #leaseQueue?: { limit: OwnLimit; movedAt: number };

  /**
   * Counts a request that has worked. `exit` is missing if the address may change. Redirects, robots.txt and control
   * requests are no pages.
   */
  succeed(
    host: string,
    started: number,
    exit: string | undefined,
    limit: Limit | undefined,
    isPage: boolean,
    status = 200,
    proxy?: string,
  ): void {
    const { site, minute } = this.#activate(host, started);
    site.succeed(exit, started, seconds());
    for (const counts of this.#allCounts(site, minute)) counts.succeed(exit, proxy, limit, isPage, status);
  }

  /** Records that this origin of a host has given the good response that was just counted. */
  noteOrigin(host: string, origin: string): void {
    this.#sites.get(host)?.workingOrigins.add(origin);
  }

  /** Counts a request that has failed, and writes a line at once if it shows a new problem. */
  fail(host: string, started: number, exit: string | undefined, failure: Failure): void {
    const { site, minute } = this.#activate(host, started);
    site.fail(exit, failure, started, seconds());
    for (const counts of this.#allCounts(site, minute)) counts.fail(exit, failure);
    if (site.outage()) this.#announce(site, minute);
    else if (failure.kind === "ProxyError" && !this.#hasNamedProxy) {
      this.#hasNamedProxy = true;
      this.#write(`requests for ${host} fail at a proxy, such as ${failure.proxy}: ${failure.answer}`, true);
    }
  }

  /**
   * Records that a response which counts as good may be an unknown block. The line of this minute and the summary say
   * so.
   */
  suspect(host: string, started: number): void {
    const { site, minute } = this.#activate(host, started);
    minute.isSuspect = true;
    site.total.isSuspect = true;
  }

  /** Warns that the host sees a login from another address. All its later lines say so too. */
  tellOfMovedLogin(host: string): void {
    this.#activate(host, seconds()).site.hasLoginMoved = true;
    this.#write(`${host}: ${VERDICTS.loginMoved}`, true);
  }

  /** Records that requests get no proxy for this reason. Without a reason, they have not ended for a long time. */
  wait(host: string, reason?: string): void {
    const { site, minute } = this.#activate(host, seconds());
    site.wait(reason, seconds());
    if (reason) this.#announce(site, minute);
  }

  /** Records that one of our own limits has held this host back from `started` until now. */
  holdBack(host: string, started: number, limit: OwnLimit): void {
    const { site, minute } = this.#activate(host, started);
    for (const counts of this.#allCounts(site, minute)) {
      counts.ownLimits.add(limit, Math.max(started, counts.since), seconds());
    }
    if (isOfPool(limit)) this.#leaseQueue = { limit, movedAt: seconds() };
  }

  /**
   * The limit of the pool that makes many sites queue for their leases, as long as that queue moves. Such a wait is
   * not reported as a problem of each site.
   */
  get limitOfLine(): OwnLimit | undefined {
    const { limit, movedAt = 0 } = this.#leaseQueue ?? {};
    return this.#sites.size > FEW_LINES && seconds() < movedAt + MOVING_SECONDS ? limit : undefined;
  }

  /** Counts a page that has reached its deadline. */
  expire(host: string, started: number): void {
    const { site, minute } = this.#activate(host, started);
    site.wait(undefined, seconds());
    for (const counts of this.#allCounts(site, minute)) counts.expired++;
  }

  /**
   * Explains why a page has waited for LONG_WAIT seconds. Only the first such page of a host gets a line. The line is a
   * warning only if the page has failed or no page has arrived yet. Without a `cause`, it names the own limit that
   * holds back the site or the crawl.
   */
  tellOfLongWait(host: string, cause: string | undefined, advice: string, hasFailed: boolean): void {
    const counts = this.#sites.get(host)?.total;
    const own = counts?.requests ? counts.ownLimits.worst(seconds() - counts.since) : this.limitOfLine;
    const limit = own && `the crawl is limited by ${describeLimit(own)}`;
    const reason = cause ?? limit ?? "other requests or the site's rate hold it back";
    // An own limit is explained once for all hosts.
    const key = own && !cause ? own.by : `${host} ${hasFailed}`;
    if (this.#longWaits.size >= FEW_LINES || this.#longWaits.has(key)) return;
    this.#longWaits.add(key);
    const line = `a request for ${host} has waited for ${LONG_WAIT} seconds, because ${reason}. ${advice}`;
    const isWorrying = hasFailed || !this.#total.pages;
    const hasBlockWarning = Boolean(counts?.blocked);
    this.#write(line, isWorrying && !hasBlockWarning);
  }

  keepsRefusing(host: string): boolean {
    return Boolean(this.#sites.get(host)?.keepsRefusing);
  }

  /** Records a failed control request. It does not count as a request, but its exit counts as tried. */
  noteFailedControl(host: string, exit: string | undefined): void {
    this.#sites.get(host)?.tried.add(exit);
  }

  /** Returns the proxy if all requests since the last successful one went through its exit. */
  onlyFailingProxy(host: string): string | undefined {
    const site = this.#sites.get(host);
    return site?.tried.isOne ? site.lastProxy : undefined;
  }

  /** Writes the lines of the sites that were busy in this minute, and begins the next one. */
  endMinute(): void {
    const busy = [...this.#sites.values()].filter((site) => site.minute);
    for (const { site, state } of this.#writeSites(busy, "minute")) {
      site.minute = undefined;
      site.announced = new Set([problemOf(site, state)]);
    }
    this.#minute = new Counts(seconds());
    this.#announcements = 0;
    this.#hasNamedProxy = false;
    if (busy.length) return;
    clearInterval(this.#timer);
    this.#timer = undefined;
  }

  /** Writes the summary. */
  end(): void {
    this.#isOver = true;
    this.#writeSites([...this.#sites.values()], "summary");
  }

  /** Returns the log of a site and its counts of this minute, and starts the timer if the crawl was idle. */
  #activate(host: string, started: number): { site: SiteLog; minute: Counts } {
    if (!this.#timer) {
      this.#total.since = Math.min(this.#total.since, started);
      this.#minute.since = started;
      this.#timer = setInterval(() => this.endMinute(), LINE_MS).unref();
    }
    const site = this.#sites.get(host) ?? new SiteLog(host, started);
    this.#sites.set(host, site);
    site.minute ??= new Counts(Math.max(this.#minute.since, site.total.since));
    return { site, minute: site.minute };
  }

  /** Returns the counts that an event adds to: those of its site and of all sites, for this minute and in total. */
  #allCounts(site: SiteLog, minute: Counts): Counts[] {
    return [minute, site.total, this.#minute, this.#total];
  }

  /**
   * Writes the line of a site that has a new problem, without waiting for the end of the minute. Block pages are left
   * out, because they have a warning of their own.
   */
  #announce(site: SiteLog, minute: Counts): void {
    const failure = site.outage()?.last;
    const state = failure ? stateOf(failure) : "noProxy";
    const problem = problemOf(site, state);
    if (this.#announcements >= FEW_LINES || state === "blockPages" || site.announced.has(problem)) return;
    site.announced.add(problem);
    this.#announcements++;
    this.#write(site.describe(minute, seconds()).line, true);
  }

  /** Writes the lines of these sites, the worst first, and returns the state of each. */
  #writeSites(sites: SiteLog[], period: Period): Row[] {
    const isSummary = period === "summary";
    const rows = sites.map((site) => {
      const counts = isSummary ? site.total : (site.minute ?? site.total);
      return { site, ...site.describe(counts, seconds()), requests: counts.requests };
    });
    rows.sort(worstFirst);
    let shown = rows;
    if (rows.length > FEW_LINES) {
      // Many sites get one line with their total, and only the worst of them keep a line of their own.
      this.#writeTotal(rows, period);
      shown = rows.slice(0, FEW_LINES).filter(({ state }) => state !== "healthy");
    }
    for (const { state, line } of shown) this.#write(line, isProblem(state));
    return rows;
  }

  /** Writes one line for all these sites together. */
  #writeTotal(rows: Row[], period: Period): void {
    const isSummary = period === "summary";
    const total = isSummary ? this.#total : this.#minute;
    const until = isSummary ? Math.max(...rows.map(({ site }) => site.ended)) : seconds();
    const hosts = rows.length === MAX_SITES ? `at least ${rows.length} hosts` : `${rows.length} hosts`;
    const subject = isSummary ? `Summary of ${hosts}` : hosts;
    const problems = rows.filter(({ state }) => isProblem(state)).length;
    // Each host alone may have too few pages to show that its error pages are a problem.
    const statusProblem = total.judgeStatuses(this.#total);
    const verdict = statusProblem ? statusProblem.verdict : verdictOfTotal(total, problems, until);
    const figures = total.figures(until, isSummary).join(", ");
    this.#write(`${subject}: ${figures}. ${verdict}`, problems > 0 || Boolean(statusProblem));
  }

  /**
   * Writes a line to the user's log, or else to stderr. A small program without a problem stays silent. Node.js shows
   * no warning once the process is ending.
   */
  #write(line: string, isProblem: boolean): void {
    if (usersLog) usersLog(line, isProblem);
    else if (isProblem && !this.#isOver) warn(line);
    else if (!IS_QUIET && (isProblem || this.#total.requests >= FEW_REQUESTS)) console.error("%s", line);
  }
}

/** Orders sites by their state, then by their requests, and then by name. */
function worstFirst(first: Row, second: Row): number {
  if (first.state !== second.state) return STATES.indexOf(first.state) - STATES.indexOf(second.state);
  if (first.requests !== second.requests) return second.requests - first.requests;
  return first.site.host < second.site.host ? -1 : 1;
}

/** Says how many sites have a problem, and which own limit has slowed the crawl down. */
function verdictOfTotal(total: Counts, problems: number, until: number): string {
  if (!total.pages && !problems) return NO_PAGES;
  const own = total.ownLimits.worst(until - total.since);
  const limit = own ? ` The speed is limited by ${describeLimit(own)}.` : "";
  return `${problems || "None"} of them ${problems > 1 ? "have" : "has"} a problem.${limit}`;
}

/**
 * Returns a key for a site's problem, so that each is announced once. The key ignores the numbers in a reason.
 */
function problemOf(site: SiteLog, state: State): string {
  const reason = site.waitsFor?.replace(/\d/g, "") ?? "";
  return `${state} ${reason} ${site.outage()?.exits.isOne ?? false}`;
}

/** All crawlers and browser contexts of the process share one log. */
export const crawlLog = new CrawlLog();
process.once("exit", () => crawlLog.end());
