// Counts the requests to one site, and describes its state in a line for the log. Times are in seconds.
//
// A line has the figures and a "verdict", which is a sentence with advice. A "streak" is a run of failures without a
// success in between, and its "depth" says how far those requests have come. A "control request" is one for a page that
// has worked before, which tests an exit. This is a port of `site_log.py` of the Python client, and both pass
// testing/log-cases.json.
import { ExitsSeen, type LoneStatus, MAX_EXITS, PagesByExit } from "./exit-counts.js";
import { describeLimit, limitsExits, type OwnLimit, OwnLimits } from "./own-limits.js";
import { Recent } from "./recent.js";

/** The time without a good request after which a site is failing. */
const FAILING_SECONDS = 10;
/** The time without another wait after which the log drops the reason for the last one. */
const WAIT_SECONDS = 10;
/** The time that a site gets instead of FAILING_SECONDS if its refusals may be due to the rate. */
const MAX_PAUSE = 120;
/** The length of a streak that may be an outage. */
const SUSPECT_STREAK = 3;
/** The number of requests below which the figures say little. */
export const FEW_REQUESTS = 10;
/** The share of lost pages that changes the verdict. */
const MANY_LOST = 0.1;
/** The share of failed requests that changes the verdict. */
const MANY_FAILED = 0.25;
/** The share of pages that wait for a rate, above which the crawl is at its limit. */
const MANY_HELD_BACK = 0.2;
/** The refusals in a row after which an exit counts as banned. One is enough if it has never worked. */
const BANNED = 2;
/** The most statuses or names of blocks that a line lists. */
const MAX_NAMES = 5;
/** The depth of a request that the site has answered. */
const RESPONSE = 2;
/** How far a failed request has come: to the proxy, towards the site, or to a response. */
const DEPTH = {
  ProxyError: 0,
  NoTunnel: 1,
  NoResponse: 1,
  ServerError: RESPONSE,
  Forbidden: RESPONSE,
  RateLimited: RESPONSE,
  Busy: RESPONSE,
};

/** The verdict for a crawl that runs at its rate limit, by the kind of that limit. */
const AT_LIMIT: Record<string, string> = {
  SitePerExit: "The site limits each proxy, so only more proxies make the crawl faster.",
  SiteTotal: "The site limits all proxies together, so more proxies would not help.",
  CeilingPerExit: "Your ceiling limits each proxy, so only more proxies make the crawl faster.",
  Ceiling: "Your ceiling limits all proxies together, so more proxies would not help.",
};
const FEW_EXPIRED = "The crawl is healthy, but fetch the pages that have reached their deadline again.";
export const NO_PAGES =
  "No page has arrived. Redirects and robots.txt do not count, nor does a response for which a rule raises an exception.";
const RATE_OF_OTHERS =
  "This crawl was never refused, so the rate was learned from another crawl of this namespace, or an earlier one. If that fetches other paths, give each crawl a namespace of its own, because all paths of a host share a rate.";

/** The verdict of each state. The worst comes first. */
const VERDICTS = {
  proxiesFail:
    'The proxies are failing, so check your balance and your password at the vendor. The last one to fail was {proxy} ("{answer}").',
  noProxy: "",
  badCertificate: 'No proxy gets a page ("{answer}"), so check the certificate and the authorities that you trust.',
  hostDown: `No proxy gets a page ("{answer}"), so check the host's name and whether it is up; more proxies would not help.`,
  blockPages: "The site answers every request with {block}",
  refusesAll:
    "The site refuses every request, so check your headers, cookies and login. If those are right, crawl it more gently or use other proxies.",
  stalled: "No request has ended lately. The site is slow, or requests wait for their turn; see kubectl px why.",
  mostlyBanned: "The site has banned most proxies{advice}",
  manyLost: 'Many pages have failed ("{answer}"), so check their URLs before you fetch them again.',
  manyErrors: "Many requests have got no response, so check the proxies with kubectl px why.",
  manyRefusals: "The site has refused many requests{advice}",
  loneStatus:
    'Only {proxy} has got the status {status}, for {errors} of its {pages} pages, while other proxies have got {otherPages} without it. If that status is a ban, let a rule return "Banned" for it.',
  mostly4xx: "Most pages have the status {status}, so check your URLs, headers and keys.",
  manyExpired: "Many pages have reached their deadline, so raise it or fetch fewer pages at a time.",
  suspect:
    'Some pages may be block pages or a login form, so read the earlier warning that a proxy "keeps getting" the same answer.',
  atLimit: "{limit}",
  healthy: "The crawl is healthy, so there is nothing to do.",
};
export type State = keyof typeof VERDICTS;
export const STATES = Object.keys(VERDICTS);

/** These verdicts replace the usual ones if a single exit has shown the problem. */
const THROUGH_ONE_EXIT: Partial<typeof VERDICTS> = {
  proxiesFail: 'The proxy {proxy} is failing ("{answer}"), so check it with kubectl px why.',
  badCertificate:
    'Requests through {proxy} get no page ("{answer}"), so check the certificate and the authorities that you trust.',
  hostDown: 'Requests through {proxy} get no page ("{answer}"). The cause may be that proxy or the site.',
  blockPages: "The site answers every request through {proxy} with {block}",
  refusesAll: "The site refuses every request through {proxy}. The cause may be that proxy or the requests themselves.",
  manyLost:
    'Many pages have failed ("{answer}"), all of them through {proxy}. The cause may be that proxy or their URLs.',
  mostly4xx:
    "Most pages have the status {status}, and all of those came through {proxy}. The cause may be that proxy or the requests themselves.",
};
const NO_OTHER_EXIT = "No other proxy has been tried for these pages.";

/** Fills in the verdict of a state. `isOfOneExit` says that only one of the exits in `tried` has shown the problem. */
function verdictOf(state: State, facts: object, isOfOneExit: boolean, tried: ExitsSeen): string {
  const fill = (template: string) => template.replace(/\{(\w+)\}/g, (_, name) => `${Reflect.get(facts, name)}`);
  const oneExitTemplate = THROUGH_ONE_EXIT[state];
  if (!isOfOneExit || !oneExitTemplate) return fill(VERDICTS[state]);
  return tried.isOne ? `${fill(oneExitTemplate)} ${NO_OTHER_EXIT}` : fill(oneExitTemplate);
}

export function isProblem(state: State): boolean {
  return state !== "atLimit" && state !== "healthy";
}

/** The rate to which a lease is throttled. `by` is the kind of limit, such as `SitePerExit`. */
export interface Limit {
  by: string;
  requestsPerSecond: number;
  /** Whether requests have recently waited for it. */
  heldBack: boolean;
}

/** A request that has failed. */
export interface Failure {
  kind: keyof typeof DEPTH;
  proxy: string;
  /** What the proxy or the site has answered. */
  answer: string;
  /** The name of the block, or else the status. */
  name?: string;
  /** The title of the block, and a sentence about what helps. */
  block?: string;
  /** Whether its page gets no further attempt. */
  isLost?: boolean;
  /** Whether its page has failed before. robots.txt always counts as a retry, because many sites forbid only that. */
  isRetry?: boolean;
  /** Whether the site has served no page that a control request could repeat. */
  lacksControl?: boolean;
  isBadCertificate?: boolean;
}

/** The requests of a minute, or of a whole crawl. */
export class Counts {
  requests = 0;
  pages = 0;
  heldBack = 0;
  refused = 0;
  errors = 0;
  lost = 0;
  /** The pages that have reached their deadline. */
  expired = 0;
  /** How many of the refusals were known blocks, and the `block` of the last one. */
  blocked = 0;
  block?: string;
  /** Whether a response has looked like one about which `UnknownBlocks` has warned. */
  isSuspect = false;
  readonly refusedWith = new Set<string | undefined>();
  /** The pages that are errors such as 401 or 404, which we neither retry nor count as refusals. */
  errorPages = 0;
  readonly #statuses = new Map<number, number>();
  limit?: Limit;
  readonly ownLimits = new OwnLimits();
  lastError?: Failure;
  lastLost?: Failure;
  /** The exits of all requests, and of those that have failed. */
  readonly tried = new ExitsSeen();
  readonly failedThrough = new ExitsSeen();
  readonly #byExit = new PagesByExit();

  constructor(public since: number) {}

  succeed(
    exit: string | undefined,
    proxy: string | undefined,
    limit: Limit | undefined,
    isPage: boolean,
    status: number,
  ): void {
    this.requests++;
    this.tried.add(exit);
    if (isPage && exit) this.#byExit.add(exit, proxy ?? exit, status);
    if (isPage) this.pages++;
    if (isPage && status >= 400) {
      this.errorPages++;
      this.#statuses.set(status, (this.#statuses.get(status) ?? 0) + 1);
    }
    if (limit?.heldBack) this.heldBack++;
    this.limit = limit ?? this.limit;
  }

  fail(exit: string | undefined, failure: Failure): void {
    this.requests++;
    this.tried.add(exit);
    this.failedThrough.add(exit);
    if (DEPTH[failure.kind] < RESPONSE) {
      this.errors++;
      this.lastError = failure;
    } else {
      this.refused++;
      if (failure.block) {
        this.blocked++;
        this.block = failure.block;
      }
      if (this.refusedWith.size < MAX_NAMES) this.refusedWith.add(failure.name);
    }
    if (failure.isLost) {
      this.lost++;
      this.lastLost = failure;
    }
  }

  /** The most frequent statuses of the error pages. */
  get errorStatuses(): number[] {
    return [...this.#statuses]
      .sort(([, firstCount], [, secondCount]) => secondCount - firstCount)
      .map(([status]) => status)
      .slice(0, MAX_NAMES);
  }

  /** The most frequent error status. It is missing unless most pages are error pages. */
  get usualErrorStatus(): number | undefined {
    return this.pages >= FEW_REQUESTS && 2 * this.errorPages > this.pages ? this.errorStatuses[0] : undefined;
  }

  /** Returns the state and the verdict if the error pages are a problem. `total` has the whole crawl. */
  judgeStatuses(total: Counts): { state: State; verdict: string } | undefined {
    for (const status of this.errorStatuses) {
      const lone = this.#loneStatus(status, total);
      if (!lone) continue;
      const hasEnoughPages = Math.min(lone.errors, lone.otherPages) >= FEW_REQUESTS;
      const isUsualForExit = 2 * lone.errors > lone.pages;
      if (hasEnoughPages && isUsualForExit) {
        return { state: "loneStatus", verdict: verdictOf("loneStatus", lone, true, this.tried) };
      }
    }
    const status = this.usualErrorStatus;
    if (!status) return undefined;
    const lone = this.#loneStatus(status, total);
    return { state: "mostly4xx", verdict: verdictOf("mostly4xx", lone ?? { status }, Boolean(lone), this.tried) };
  }

  /** Returns the exit that alone has got this status, both in these counts and in the whole crawl. */
  #loneStatus(status: number, total: Counts): LoneStatus | undefined {
    const errors = this.#statuses.get(status) ?? 0;
    const exit = this.#byExit.exitWith(status, errors);
    if (!exit || !total.#byExit.exitWith(status, total.#statuses.get(status) ?? 0)) return undefined;
    return { status, proxy: exit.proxy, errors, pages: exit.pages, otherPages: this.pages - exit.pages };
  }

  /** Whether this number of failed requests is worth a verdict. */
  isMany(failed: number): boolean {
    return failed > MANY_FAILED * this.requests && (failed >= FEW_REQUESTS || !this.pages);
  }

  /** Returns the numbers of a line, each with its words. */
  figures(until: number, isSummary: boolean, quotesError = false): string[] {
    const seconds = Math.max(1, until - this.since);
    const share = (count: number) => `${Math.ceil((100 * count) / this.requests)}%`;
    const figures = isSummary ? [`${pages(this.pages)} in ${Math.ceil(seconds)} s`] : [];
    figures.push(`${rounded(this.pages / seconds)} pages/s`);
    if (this.errorPages)
      figures.push(`${pages(this.errorPages)} with an error status (${this.errorStatuses.join(", ")})`);
    if (this.lost) figures.push(`${pages(this.lost)} failed`);
    if (this.expired) figures.push(`${pages(this.expired)} past the deadline`);
    if (this.refused) figures.push(`${share(this.refused)} refused (${[...this.refusedWith].join(", ")})`);
    const error = this.lastError;
    if (error) {
      const example = quotesError ? ` ("${error.answer}" through ${error.proxy})` : "";
      figures.push(`${share(this.errors)} errors${example}`);
    }
    return figures;
  }
}

/** Failures in a row that have all come equally far. */
interface DepthStreak {
  since: number;
  until: number;
  length: number;
  last: Failure;
  exits: ExitsSeen;
}

export class SiteLog {
  readonly total: Counts;
  /** The counts of this minute. They are missing if the site has not been busy in it. */
  minute?: Counts;
  /** Why its requests get no proxy, and when that was last so. */
  waitsFor?: string;
  #waitedAt = 0;
  /** The problems that the log has named in this minute. */
  announced = new Set<string>();
  /** The failures in a row, by how far they have come. */
  #streaks: (DepthStreak | undefined)[] = [];
  /** The exits that have failed since the last successful request, and the proxy of the last of them. */
  tried = new ExitsSeen();
  lastProxy = "";
  /** The refusals in a row of each exit, up to BANNED. */
  readonly #refusalsByExit = new Recent<string, Failure[]>(MAX_EXITS);
  /** When the latest successful request began. */
  #workedFrom = -Infinity;
  /** When each exit first failed after its last success. */
  readonly #failedAt = new Recent<string, number>(MAX_EXITS);

  constructor(
    readonly host: string,
    public ended: number,
  ) {
    this.total = new Counts(ended);
  }

  wait(reason: string | undefined, now: number): void {
    this.ended = now;
    if (!reason) return;
    this.waitsFor = reason;
    this.#waitedAt = now;
  }

  #endRequest(now: number): void {
    this.ended = now;
    if (now > this.#waitedAt + WAIT_SECONDS) this.waitsFor = undefined;
  }

  succeed(exit: string | undefined, started: number, now: number): void {
    this.#endRequest(now);
    this.#streaks = [];
    this.tried = new ExitsSeen();
    this.#workedFrom = Math.max(this.#workedFrom, started);
    if (!exit) return;
    this.#refusalsByExit.set(exit, []);
    this.#failedAt.delete(exit);
  }

  /** Records a failure. One that has come further ends an outage of the earlier steps, and begins a new streak. */
  fail(exit: string | undefined, failure: Failure, started: number, now: number): void {
    this.#endRequest(now);
    this.tried.add(exit);
    this.lastProxy = failure.proxy;
    this.#endEarlierStreaks(DEPTH[failure.kind]);
    const isPageSuspect = mayBePagesFault(failure);
    const exitFailsSince = this.#failedAt.get(exit ?? "") ?? now;
    // At the end of a crawl, only bad pages and banned exits may be left. They say nothing about the whole site.
    const followsLastSuccess = Math.min(started, exitFailsSince) >= this.#workedFrom;
    const concernsSite = failure.kind === "ProxyError" || (followsLastSuccess && !isPageSuspect);
    if (!this.total.pages || concernsSite) this.#extendStreak(exit, failure, now);
    if (!exit || isPageSuspect) return;
    this.#failedAt.set(exit, exitFailsSince);
    if (failure.kind === "Forbidden" && !failure.isRetry) this.#addRefusal(exit, failure);
  }

  /** Ends the streaks that have come less far than `depth`. If one of them was an outage, that of `depth` ends too. */
  #endEarlierStreaks(depth: number): void {
    const endsOutage = this.#streaks.slice(0, depth).some((streak) => streak && streak.length >= SUSPECT_STREAK);
    this.#streaks.fill(undefined, 0, endsOutage ? depth + 1 : depth);
  }

  /** Adds a failure to the streak of its depth, or begins that streak. */
  #extendStreak(exit: string | undefined, failure: Failure, now: number): void {
    const depth = DEPTH[failure.kind];
    const { since = now, length = 0, exits = new ExitsSeen() } = this.#streaks[depth] ?? {};
    exits.add(exit);
    this.#streaks[depth] = { since, until: now, length: length + 1, last: failure, exits };
  }

  /** Counts a refusal towards the ban of an exit. An exit that has never worked counts as banned at once. */
  #addRefusal(exit: string, failure: Failure): void {
    const earlierRefusals = this.#refusalsByExit.get(exit) ?? Array(BANNED).fill(failure);
    this.#refusalsByExit.set(exit, [...earlierRefusals, failure].slice(-BANNED));
  }

  /** Whether the site has refused every request for a while, even if that may be due to the rate. */
  get keepsRefusing(): boolean {
    const { since = 0, until = 0, length = 0 } = this.#streaks[RESPONSE] ?? {};
    return length >= SUSPECT_STREAK && until - since >= FAILING_SECONDS;
  }

  /** Returns the failures if the site gets no page any more. `isOver` says that the crawl has ended. */
  outage(isOver = false): DepthStreak | undefined {
    const lasting = this.#streaks.find((streak) => streak && this.#isOutage(streak));
    if (lasting) return lasting;
    // A site that has never served a page needs no long streak, once the crawl is over or has lost a page.
    if (this.total.pages) return undefined;
    const hasLostPage = this.total.lost > 0 && this.total.requests >= SUSPECT_STREAK;
    return isOver || hasLostPage ? this.#streaks.at(-1) : undefined;
  }

  /** Whether a streak has enough failures, and has lasted long enough, to be an outage. */
  #isOutage({ since, until, length, last }: DepthStreak): boolean {
    // Proxies that fail soon count as unhealthy, so the wait for another one belongs to their outage.
    const end = last.kind === "ProxyError" ? this.ended : until;
    const isPacedRefusal = last.kind === "Forbidden" && this.total.limit;
    const mayBeDueToRate = ["RateLimited", "Busy"].includes(last.kind) || last.block || isPacedRefusal;
    const patience = mayBeDueToRate && this.total.pages ? MAX_PAUSE : FAILING_SECONDS;
    return length >= SUSPECT_STREAK && end - since >= patience;
  }

  /** Returns the state of the site and its line, for a minute or for the whole crawl. */
  describe(counts: Counts, now: number): { state: State; line: string } {
    const isSummary = counts === this.total;
    const until = isSummary ? this.ended : now;
    const outage = this.outage(isSummary);
    const bans = this.#bans();
    const statusProblem = counts.judgeStatuses(this.total);
    const state = outage ? stateOf(outage.last) : this.#state(counts, bans.length, statusProblem?.state);

    const figures = counts.figures(until, isSummary, !outage);
    const { by = "", requestsPerSecond = 0 } = counts.limit ?? {};
    if (by.endsWith("PerExit")) figures.push(`limit ${rounded(requestsPerSecond)}/s for each proxy`);
    if (bans.length && !outage)
      figures.push(`${bans.length} of ${this.#refusalsByExit.size} banned (${bans.at(-1)?.name})`);
    const start = `${isSummary ? "Summary of " : ""}${this.host}: ${figures.join(", ")}.`;

    const usualVerdict =
      state === statusProblem?.state ? statusProblem.verdict : this.#verdict(state, counts, outage, bans);
    const verdict = refineVerdict(usualVerdict, state, counts, counts.ownLimits.worst(until - counts.since));
    // The state `noProxy` has an empty verdict.
    return { state, line: [start, verdict, ...this.#remarks(state, counts)].filter(Boolean).join(" ") };
  }

  /** Returns the last refusal of each exit that counts as banned. */
  #bans(): Failure[] {
    return [...this.#refusalsByExit.values()].flatMap((refusals) => refusals[BANNED - 1] ?? []);
  }

  /** Returns the verdict of a state, with its placeholders filled in. */
  #verdict(state: State, counts: Counts, outage: DepthStreak | undefined, bans: Failure[]): string {
    const block = this.#blockToName(state, counts, bans);
    const facts = {
      ...(outage?.last ?? counts.lastLost),
      limit: AT_LIMIT[counts.limit?.by ?? ""] ?? AT_LIMIT.SiteTotal,
      advice: block ? ` with ${block}` : ", so crawl it more gently or use other proxies.",
    };
    if (outage) return verdictOf(state, facts, outage.exits.isOne, this.tried);
    return verdictOf(state, facts, counts.failedThrough.isOne, counts.tried);
  }

  /** Returns the block whose advice replaces the general one, if any. */
  #blockToName(state: State, counts: Counts, bans: Failure[]): string | undefined {
    if (state === "mostlyBanned") return bans.at(-1)?.block;
    const areMostRefusalsBlocks = 2 * counts.blocked > counts.refused;
    const otherExitsHelp = bans.length > 0 && 2 * bans.length <= this.#refusalsByExit.size;
    return areMostRefusalsBlocks && !otherExitsHelp ? counts.block : undefined;
  }

  /** Returns the sentences that follow the verdict. */
  #remarks(state: State, counts: Counts): string[] {
    const remarks: string[] = [];
    const isAtLearnedRate = state === "atLimit" && counts.limit?.by?.startsWith("Site");
    if (isAtLearnedRate && !this.total.refused) remarks.push(RATE_OF_OTHERS);
    if (counts.isSuspect && state !== "suspect") remarks.push(VERDICTS.suspect);
    if (this.waitsFor) {
      const verb = this.ended > this.#waitedAt ? "have waited" : "are waiting";
      remarks.push(`Requests ${verb} for a proxy: ${this.waitsFor}`);
    }
    return remarks;
  }

  /** Returns the worst state that applies to a site without an outage. */
  #state(counts: Counts, banned: number, statusState?: State): State {
    const isAtLimit = counts.heldBack > MANY_HELD_BACK * counts.pages;
    if (this.waitsFor) return "noProxy";
    if (!counts.requests && !counts.expired) return "stalled";
    if (banned >= SUSPECT_STREAK && 2 * banned > this.#refusalsByExit.size) return "mostlyBanned";
    if (counts.lost > MANY_LOST * counts.pages) return "manyLost";
    if (counts.isMany(counts.errors)) return "manyErrors";
    if (counts.isMany(counts.refused) && !isAtLimit) return "manyRefusals";
    if (statusState) return statusState;
    if (counts.expired > MANY_LOST * counts.pages) return "manyExpired";
    if (counts.isSuspect) return "suspect";
    return isAtLimit ? "atLimit" : "healthy";
  }
}

/** Whether a failure may be due to its page: the page has failed before, while the site has served others. */
function mayBePagesFault({ kind, isRetry, lacksControl }: Failure): boolean {
  const lacksTunnel = kind === "ProxyError" || kind === "NoTunnel";
  return Boolean(isRetry) && !lacksControl && !lacksTunnel;
}

/** Returns a more specific verdict if there is one, such as one that names `own`, our setting that slows the crawl. */
function refineVerdict(verdict: string, state: State, counts: Counts, own: OwnLimit | undefined): string {
  const lacksExits = state === "atLimit" && own && limitsExits(own);
  const isHealthy = state === "healthy" || lacksExits;
  if (isHealthy && !counts.pages) return NO_PAGES;
  if (isHealthy && own) return `The crawl is healthy. Its speed is limited by ${describeLimit(own)}.`;
  if (state === "healthy" && counts.expired) return FEW_EXPIRED;
  if (state === "manyExpired" && own) return `${verdict} The speed is limited by ${describeLimit(own)}.`;
  return verdict;
}

/** Returns the state of a site whose outage has ended with this failure. */
export function stateOf({ kind, block, isBadCertificate }: Failure): State {
  if (isBadCertificate) return "badCertificate";
  if (kind === "ProxyError") return "proxiesFail";
  if (block) return "blockPages";
  return kind === "Forbidden" || kind === "RateLimited" ? "refusesAll" : "hostDown";
}

function pages(count: number): string {
  return count === 1 ? "1 page" : `${count} pages`;
}

function rounded(rate: number): number {
  return rate >= 10 ? Math.round(rate) : Number(rate.toPrecision(2));
}
