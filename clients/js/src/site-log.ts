// Follows the failures of one site, and describes its state in a line for the log. Times are in seconds.
//
// A line has the figures of log-counts.ts, and a verdict of site-verdicts.ts. A "streak" is a run of failures without a
// success in between, and its "depth" says how far those requests have come. A streak that lasts is an "outage". This
// is a port of `site_log.py` of the Python client, and both pass testing/log-cases.json.
import { ExitsSeen, MAX_EXITS } from "./exit-counts.js";
import { Counts, DEPTH, type Failure, RESPONSE, rounded } from "./log-counts.js";
import { describeLimit, limitsExits, type OwnLimit } from "./own-limits.js";
import { Recent } from "./recent.js";
import {
  ALL_BANNED,
  AT_LIMIT,
  FEW_EXPIRED,
  FEW_LOST,
  isProblem,
  NO_PAGES,
  RATE_OF_OTHERS,
  type State,
  VERDICTS,
  verdictOf,
} from "./site-verdicts.js";

/** The time without a good request after which a site is failing. */
const FAILING_SECONDS = 10;
/** The time without another wait after which the log drops the reason for the last one. */
const WAIT_SECONDS = 10;
/** The time that a site gets instead of FAILING_SECONDS if its refusals may be due to the rate. */
const MAX_PAUSE = 120;
/** The length of a streak that may be an outage. */
const SUSPECT_STREAK = 3;
/** The share of lost pages that changes the verdict. */
const MANY_LOST = 0.1;
/** The share of pages that wait for a rate, above which the crawl is at its limit. */
const MANY_HELD_BACK = 0.2;
/** The refusals in a row after which an exit counts as banned. One is enough if it has never worked. */
const REFUSALS_FOR_BAN = 2;
/** The number of banned exits below which a site is never called `mostlyBanned`. */
const MIN_BANNED_EXITS = 3;

/** How the site has treated an exit since its last success. */
interface ExitRecord {
  refusals: number;
  /** Its latest refusal, if the exit counts as banned. */
  ban?: Failure;
}

/** Failures in a row that have all come equally far. */
interface DepthStreak {
  since: number;
  until: number;
  length: number;
  last: Failure;
  exits: ExitsSeen;
}

/** crawl-log.ts calls `succeed`, `fail` and `wait`. It also adds each request to `total` and `minute` itself. */
export class SiteLog {
  readonly total: Counts;
  /** The counts of this minute. They are missing if the site has not been busy in it. */
  minute?: Counts;
  /** Why its requests get no proxy, and when that was last so. */
  waitsFor?: string;
  #waitedAt = 0;
  hasLoginMoved = false;
  /** The problems that the log has named in this minute. */
  announced = new Set<string>();
  /** The streak of each depth, with the depth as its index. A success ends them all. */
  #streaks: (DepthStreak | undefined)[] = [];
  /** The exits that have failed since the last successful request, and the proxy of the last of them. */
  tried = new ExitsSeen();
  lastProxy = "";
  /** The origins that have given a good response. A failure of any other may only mean a link to a closed port. */
  readonly workingOrigins = new Set<string>();
  /** The exits that the site has served or refused. */
  readonly #exits = new Recent<string, ExitRecord>(MAX_EXITS);
  /** When the latest successful request began. */
  #workedFrom = -Infinity;
  /** When each exit first failed after its last success. */
  readonly #failedAt = new Recent<string, number>(MAX_EXITS);

  constructor(
    readonly host: string,
    /** When a request last ended or waited. At first, it is the start of the first request. */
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
    this.#exits.set(exit, { refusals: 0 });
    this.#failedAt.delete(exit);
  }

  /** Records a failure. One that has come further ends an outage of the earlier steps, and begins a new streak. */
  fail(exit: string | undefined, failure: Failure, started: number, now: number): void {
    this.#endRequest(now);
    this.tried.add(exit);
    this.lastProxy = failure.proxy;
    this.#endEarlierStreaks(DEPTH[failure.kind]);
    if (!this.total.pages || this.#concernsSite(exit, failure, started)) this.#extendStreak(exit, failure, now);
    if (!exit || mayBePagesFault(failure)) return;
    this.#failedAt.set(exit, this.#failedAt.get(exit) ?? now);
    if (failure.kind === "Forbidden" && !failure.isRetry) this.#addRefusal(exit, failure);
  }

  /**
   * Whether a failure says something about the whole site, and not only about a bad page or a banned exit, which may be
   * all that is left at the end of a crawl.
   *
   * For example, exit A has been refused since second 10, and a request that began at second 12 has worked through
   * exit B. Further refusals of A then say nothing about the site.
   */
  #concernsSite(exit: string | undefined, failure: Failure, started: number): boolean {
    if (failure.kind === "ProxyError") return true;
    if (!this.workingOrigins.has(failure.origin) || mayBePagesFault(failure)) return false;
    const exitFailedAt = this.#failedAt.get(exit ?? "") ?? started;
    const failingSince = Math.min(started, exitFailedAt);
    const hasSiteWorkedSince = this.#workedFrom > failingSince;
    return !hasSiteWorkedSince;
  }

  /** Ends the streaks that have come less far than `depth`. If one of them was long, that of `depth` ends too. */
  #endEarlierStreaks(depth: number): void {
    const hadLongStreak = this.#streaks.slice(0, depth).some((streak) => streak && streak.length >= SUSPECT_STREAK);
    this.#streaks.fill(undefined, 0, depth);
    // Connections that are cut before and after an outage of the proxies must not form one lasting streak, because the
    // host would then seem to be down.
    if (hadLongStreak) this.#streaks[depth] = undefined;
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
    const earlier = this.#exits.get(exit);
    const refusals = (earlier?.refusals ?? 0) + 1;
    const isBanned = !earlier || earlier.ban !== undefined || refusals >= REFUSALS_FOR_BAN;
    this.#exits.set(exit, { refusals, ban: isBanned ? failure : undefined });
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

  /** Returns the state of the site and its line, for a minute, or as the summary if `counts` is `this.total`. */
  describe(counts: Counts, now: number): { state: State; line: string } {
    const isSummary = counts === this.total;
    const until = isSummary ? this.ended : now;
    const outage = this.outage(isSummary);
    const bans = this.#bans();
    const statusProblem = counts.judgeStatuses(this.total);
    const found = outage ? stateOf(outage.last) : this.#state(counts, bans.length, statusProblem?.state);
    const state = this.hasLoginMoved && !isProblem(found) ? "loginMoved" : found;

    const figures = counts.figures(until, isSummary, !outage);
    const { by = "", requestsPerSecond = 0 } = counts.limit ?? {};
    if (by.endsWith("PerExit")) figures.push(`limit ${rounded(requestsPerSecond)}/s for each proxy`);
    if (bans.length && !outage) figures.push(`${bans.length} of ${this.#exits.size} banned (${bans.at(-1)?.name})`);
    const start = `${isSummary ? "Summary of " : ""}${this.host}: ${figures.join(", ")}.`;

    const usualVerdict =
      state === statusProblem?.state ? statusProblem.verdict : this.#verdict(state, counts, outage, bans);
    const own = counts.ownLimits.worst(until - counts.since);
    const verdict = refineVerdict(usualVerdict, state, counts, own, this.#losses(counts, bans));
    const moved = this.hasLoginMoved && VERDICTS.loginMoved;
    // The state `noProxy` has an empty verdict.
    return { state, line: [start, moved, verdict, ...this.#remarks(state, counts)].filter(Boolean).join(" ") };
  }

  /** Returns the verdict for failures that are too few to change the state, but have cost pages or may do so. */
  #losses({ lastLost }: Counts, bans: Failure[]): string {
    const failure = lastLost ?? (bans.length === this.#exits.size ? bans.at(-1) : undefined);
    return failure ? (lastLost ? FEW_LOST : ALL_BANNED).replace("{answer}", () => failure.answer) : "";
  }

  /** Returns the last refusal of each exit that counts as banned. */
  #bans(): Failure[] {
    return [...this.#exits.values()].flatMap(({ ban }) => ban ?? []);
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
    const otherExitsHelp = bans.length > 0 && 2 * bans.length <= this.#exits.size;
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
    if (banned >= MIN_BANNED_EXITS && 2 * banned > this.#exits.size) return "mostlyBanned";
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
function refineVerdict(verdict: string, state: State, counts: Counts, own: OwnLimit | undefined, losses: string) {
  const lacksExits = state === "atLimit" && own && limitsExits(own);
  const isHealthy = state === "healthy" || lacksExits;
  const speed = own ? `The speed is limited by ${describeLimit(own)}.` : "";
  if (state === "loginMoved" || (isHealthy && losses)) return `${losses} ${speed}`.trim();
  if (isHealthy && !counts.pages) return NO_PAGES;
  if (isHealthy && own) return `The crawl is healthy. Its speed is limited by ${describeLimit(own)}.`;
  if (state === "healthy" && counts.expired) return FEW_EXPIRED;
  if (state === "manyExpired" && own) return `${verdict} ${speed}`;
  return verdict;
}

/** Returns the state of a site during an outage, given the latest failure of that outage. */
export function stateOf({ kind, block, isBadCertificate }: Failure): State {
  if (isBadCertificate) return "badCertificate";
  if (kind === "ProxyError") return "proxiesFail";
  if (block) return "blockPages";
  return kind === "Forbidden" || kind === "RateLimited" ? "refusesAll" : "hostDown";
}
