// Limits how many pages of a host load at a time.
//
// A page needs a "place" in order to load. It leaves that place while it waits, so that it holds up no other page.

/**
 * The place of one page. The page calls `enter` before each request, and `leave` before a wait and at its end. If too
 * many pages wait already, it calls `lend` in place of `leave`, so that their number stops growing.
 */
export interface Place {
  /** Waits for a place at this host, unless the page is using one. It gives up any other place. */
  enter(host: string, signal?: AbortSignal): Promise<void>;
  leave(): void;
  /** Like `leave`, but only a page that returns from a wait or a redirect may take the place, and no new page. */
  lend(): void;
  /** Whether a new page waits for this place because of our option `concurrency`. */
  isWanted?(): boolean;
}

/** The pages that wait for a place, in their order, as the functions that wake them. */
type Line = Set<() => void>;

/** The places of one host, and the pages that wait for them. */
interface Host {
  /** The places in use. `admit` counts a place when it wakes a page, and `changeTo` counts all later changes. */
  running: number;
  /** The places that waiting pages have lent. They count against new pages only. */
  lent: number;
  /** The pages that have had a place before, at any host. They are admitted first. */
  returning: Line;
  /** The new pages. */
  arriving: Line;
}

/** The place that a page has: at which host, and whether the page uses it or has lent it. */
type Held = { name: string; as: "running" | "lent" };

/** Returns a function that creates the `Place` of one page. Each host has `concurrency` places. */
export function hostPlaces(concurrency: number): () => Place {
  /** The hosts at which a place is running or lent. */
  const hosts = new Map<string, Host>();

  /** Gives a free place of this host to the next page. One call is enough, because places become free one by one. */
  function admit(name: string): void {
    const host = hosts.get(name);
    if (!host) return;
    const admitsReturning = host.returning.size > 0;
    const [wake] = admitsReturning ? host.returning : host.arriving;
    const taken = admitsReturning ? host.running : host.running + host.lent;
    if (wake && taken < concurrency) {
      // The page goes on only later, so its place is counted now. Otherwise another page could take it meanwhile.
      host.running++;
      wake();
    }
    if (host.running + host.lent === 0) hosts.delete(name);
  }

  return function newPlace() {
    let held: Held | undefined;
    let hasHadPlace = false;

    /** Changes what this page holds, and then offers its old place to the next page. */
    function changeTo(to: Held | undefined): void {
      const from = held;
      const oldHost = from && hosts.get(from.name);
      const newHost = to && hosts.get(to.name);
      if (from && oldHost) oldHost[from.as]--;
      if (to && newHost) newHost[to.as]++;
      held = to;
      if (from) admit(from.name);
    }

    function leave(): void {
      changeTo(undefined);
    }

    function lend(): void {
      if (held) changeTo({ name: held.name, as: "lent" });
    }

    async function enter(name: string, signal?: AbortSignal): Promise<void> {
      if (held?.name === name && held.as === "running") return;
      signal?.throwIfAborted();
      const host = hosts.get(name) ?? { running: 0, lent: 0, returning: new Set(), arriving: new Set() };
      hosts.set(name, host);
      // 1. Join the line before leaving, so that no new page takes the place that this page has lent.
      const admitted = waitIn(hasHadPlace ? host.returning : host.arriving, signal);
      // 2. Give up the old place before waiting, so that pages which change hosts cannot block each other.
      leave();
      // 3. A place may be free already, and then no other page would wake this one.
      admit(name);
      await admitted;
      // 4. `admit` has counted the new place, so `changeTo` would count it twice.
      held = { name, as: "running" };
      hasHadPlace = true;
    }

    function isWanted(): boolean {
      const host = held && hosts.get(held.name);
      return Boolean(host?.arriving.size);
    }

    return { enter, isWanted, leave, lend };
  };
}

/** Joins a line, and waits until the page is woken or the signal aborts. */
function waitIn(line: Line, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    const end = () => {
      line.delete(end);
      signal?.removeEventListener("abort", end);
      if (signal?.aborted) reject(signal.reason);
      else resolve();
    };
    line.add(end);
    signal?.addEventListener("abort", end);
  });
}
