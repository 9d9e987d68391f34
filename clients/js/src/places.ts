// Limits how many pages of a host load at a time.
//
// A page needs a "place" in order to load. It leaves that place while it waits, so that it holds up no other page.

/** The place of one page. After `leave` or `lend`, it must `enter` again before it loads. */
export interface Place {
  enter(host: string, signal?: AbortSignal): Promise<void>;
  leave(): void;
  /** Like `leave`, but only a page that returns from a wait or a redirect may take the place, and no new page. */
  lend(): void;
  /** Whether a new page waits for this place because of our option `concurrency`. */
  isWanted?(): boolean;
}

/** The pages that wait for a place, in their order, as the functions that wake them. */
type Line = Set<() => void>;

/**
 * Returns a function that creates the `Place` of one page. Each host has `concurrency` places. A page is "returning" if
 * it has had a place before, and otherwise "arriving". Returning pages are admitted first.
 */
export function hostPlaces(concurrency: number): () => Place {
  const hosts = new Map<string, { running: number; lent: number; returning: Line; arriving: Line }>();
  /** Gives a free place of this host to the next page. Only a returning page may take one that is lent. */
  function admit(name: string): void {
    const host = hosts.get(name);
    if (!host) return;
    const isReturning = host.returning.size > 0;
    const [next] = isReturning ? host.returning : host.arriving;
    const taken = isReturning ? host.running : host.running + host.lent;
    if (next && taken < concurrency) {
      host.running++;
      next();
    }
    if (host.running + host.lent === 0) hosts.delete(name);
  }
  return () => {
    /** The host whose place this page has, and whether the page uses the place or has lent it. */
    let held: { name: string; as: "running" | "lent" } | undefined;
    let isReturning = false;
    /** Changes the place that this page holds, and passes the old one on. */
    function move(to: typeof held): void {
      const from = held;
      const oldHost = from && hosts.get(from.name);
      const newHost = to && hosts.get(to.name);
      if (from && oldHost) oldHost[from.as]--;
      if (to && newHost) newHost[to.as]++;
      held = to;
      if (from) admit(from.name);
    }
    async function enter(name: string, signal?: AbortSignal): Promise<void> {
      if (held?.name === name && held.as === "running") return;
      signal?.throwIfAborted();
      const host = hosts.get(name) ?? { running: 0, lent: 0, returning: new Set(), arriving: new Set() };
      hosts.set(name, host);
      // The page joins the line first, so that no new page takes the place that it has lent.
      const admitted = waitIn(isReturning ? host.returning : host.arriving, signal);
      move(undefined);
      admit(name);
      await admitted;
      held = { name, as: "running" };
      isReturning = true;
    }
    const isWanted = () => Boolean(held && hosts.get(held.name)?.arriving.size);
    return { enter, isWanted, leave: () => move(undefined), lend: () => move(held && { ...held, as: "lent" }) };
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
