// Keeps the pages that wait for a proxy from using up a Crawlee crawler's concurrency.
//
// A "place" is a page's right to be one of those that load at a time. A page that waits leaves its place, but is still
// a task of Crawlee. So we raise the crawler's concurrency by one for that time. If too many wait, a page only lends
// its place: another waiting page may use it, but no new one starts.
import { setTimeout as sleep } from "node:timers/promises";
import type { Place } from "./places.js";

const POLL_MS = 20;

type Limits = Record<"minConcurrency" | "maxConcurrency" | "desiredConcurrency", number>;
type Pool = Limits & { currentConcurrency: number; notify?(): unknown };
type Statistics = { state: { requestsFinished: number; requestsFailed: number } };

/** A crawler's task pool and statistics. Crawlee 3 has the first name of each pair, and Crawlee 4 the second. */
export interface TaskCounter {
  autoscaledPool?: Pool;
  concurrencySystem?: Pool;
  stats?: Statistics;
  statistics?: Statistics;
}

/** The tasks of one of Crawlee's pools. */
class Tasks {
  /** The number of pages that have left their places. */
  away = 0;
  /**
   * The number of pages that load nothing: they are away, have lent their places, or wait to get one back. A page
   * is added when it stops running, and only `waitForPlace` takes it off again, once it may load.
   */
  idle = 0;
  /** How much we have added to the pool's limits. */
  #added = 0;
  /** The limits as we have last set them. */
  #written: Partial<Limits> = {};
  /** Resolves when all pages that wait for a place have got one. */
  #line = Promise.resolve();

  constructor(readonly pool: Pool) {}

  /** Adds a task for each page that is away, as long as Crawlee cannot then start more than `remaining` pages. */
  adjust(remaining: number): void {
    const desired = this.#ownLimit("desiredConcurrency");
    // All running pages may end before the next call, so they count twice.
    const added = Math.max(0, Math.min(this.away, remaining - 2 * desired));
    if (added === 0 && this.#added === 0) return;
    const max = this.#ownLimit("maxConcurrency");
    const min = this.#ownLimit("minConcurrency");
    // Crawlee 4 keeps desiredConcurrency between the other two limits, so it is set last.
    this.#written = { maxConcurrency: max + added, minConcurrency: min + added, desiredConcurrency: desired + added };
    this.#added = added;
    Object.assign(this.pool, this.#written);
    this.pool.notify?.();
  }

  /** Waits, in the order of arrival, until fewer pages load than the crawler allows. */
  waitForPlace(): Promise<void> {
    this.#line = this.#line.then(async () => {
      while (this.pool.currentConcurrency - this.idle >= this.#ownLimit("desiredConcurrency")) await sleep(POLL_MS);
      this.idle--;
    });
    return this.#line;
  }

  /** Returns a limit without our addition. */
  #ownLimit(name: keyof Limits): number {
    const present = this.pool[name];
    const written = this.#written[name] ?? present;
    const before = written - this.#added;
    if (present === written) return before;
    // The program has set this limit.
    if (name !== "desiredConcurrency") return present;
    // Crawlee's autoscaling has changed the limit by some percentage. The same percentage is applied to the limit
    // without our addition, so that the addition does not make the steps larger.
    const scaled = (before * present) / written;
    return Math.max(1, present > written ? Math.ceil(scaled) : Math.floor(scaled));
  }
}

/** Each run has a new pool, and crawlers of Crawlee 4 may share one. */
const tasksOfPools = new WeakMap<Pool, Tasks>();

/** Returns a function that creates the `Place` of one navigation. A page has its place from the start, as a task. */
export function crawleePlaces(crawler: TaskCounter, maxRequestsPerCrawl?: number): () => Place | undefined {
  return () => {
    const pool = crawler.autoscaledPool ?? crawler.concurrencySystem;
    // A concurrencySystem of the program's own may have no such limits.
    if (!pool?.maxConcurrency) return undefined;
    const tasks = tasksOfPools.get(pool) ?? new Tasks(pool);
    tasksOfPools.set(pool, tasks);
    let state: "running" | "away" | "lent" = "running";
    /** Records the new state, and adjusts the pool's limits to the number of pages that are away. */
    function move(to: typeof state): void {
      if (state === "running" && to !== "running") tasks.idle++;
      if (state === "away") tasks.away--;
      if (to === "away") tasks.away++;
      state = to;
      const { requestsFinished = 0, requestsFailed = 0 } = (crawler.stats ?? crawler.statistics)?.state ?? {};
      tasks.adjust((maxRequestsPerCrawl || Infinity) - requestsFinished - requestsFailed);
    }
    return {
      lend: () => move("lent"),
      leave: () => move("away"),
      async enter() {
        const hasPlace = state === "running";
        // The task that was added for this page is taken back first, so that no new page starts while this one waits.
        move("running");
        if (!hasPlace) await tasks.waitForPlace();
      },
    };
  };
}
