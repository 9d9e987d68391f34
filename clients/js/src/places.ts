// Limits on the pages that load at a time. A page that waits leaves its place, so that it holds up no other page.
import { setTimeout as sleep } from "node:timers/promises";

const POLL_MS = 20;

/** The place of one page. Both methods do nothing if the page is already where it wants to be. */
export interface Place {
  enter(host: string): Promise<void>;
  leave(): void;
}

type Line = Set<() => void>;

/** Returns a source of places, of which each host has so many. Pages that have had a place before get the next one first. */
export function hostPlaces(concurrency: number): (signal?: AbortSignal) => Place {
  const hosts = new Map<string, { running: number; returning: Line; arriving: Line }>();
  return (signal) => {
    let held: string | undefined;
    let isReturning = false;
    function leave(): void {
      const host = held && hosts.get(held);
      if (!held || !host) return;
      const [next] = host.returning.size > 0 ? host.returning : host.arriving;
      if (next) next();
      else if (--host.running === 0) hosts.delete(held);
      held = undefined;
    }
    async function enter(name: string): Promise<void> {
      if (held === name) return;
      leave();
      signal?.throwIfAborted();
      const host = hosts.get(name) ?? { running: 0, returning: new Set(), arriving: new Set() };
      hosts.set(name, host);
      if (host.running < concurrency) host.running++;
      else await waitIn(isReturning ? host.returning : host.arriving, signal);
      [held, isReturning] = [name, true];
    }
    return { enter, leave };
  };
}

function waitIn(line: Line, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    const end = () => {
      line.delete(end);
      signal?.removeEventListener("abort", end);
      return signal?.aborted ? reject(signal.reason) : resolve();
    };
    line.add(end);
    signal?.addEventListener("abort", end);
  });
}

interface TaskCount {
  _currentConcurrency: number;
  desiredConcurrency: number;
}

/** Crawlee 3 counts its running tasks in `autoscaledPool`, and Crawlee 4 in `concurrencySystem`. */
export interface TaskCounter {
  autoscaledPool?: TaskCount & { notify(): unknown };
  concurrencySystem?: TaskCount;
  autoscaledPoolOptions?: { isFinishedFunction(): Promise<boolean> };
}

/** Returns a source of places for the navigations of a crawler. Each begins in the place of its task. */
export function crawleePlaces(crawler: TaskCounter): () => Place | undefined {
  let away = 0;
  let returning = 0;
  let line = Promise.resolve();
  const options = crawler.autoscaledPoolOptions;
  // Crawlee 3 would end a crawl that has reached maxRequestsPerCrawl as soon as it counts no task.
  if (options?.isFinishedFunction) {
    const { isFinishedFunction } = options;
    options.isFinishedFunction = async () => away === 0 && isFinishedFunction();
  }
  return () => {
    const count = crawler.autoscaledPool ?? crawler.concurrencySystem;
    if (typeof count?._currentConcurrency !== "number") return undefined;
    let isAway = false;
    return {
      leave() {
        if (isAway) return;
        isAway = true;
        away++;
        count._currentConcurrency--;
        crawler.autoscaledPool?.notify();
      },
      async enter() {
        if (!isAway) return;
        isAway = false;
        away--;
        // The page counts again at once, so that Crawlee starts no new task before it.
        count._currentConcurrency++;
        returning++;
        line = line.then(async () => {
          while (count._currentConcurrency - returning >= count.desiredConcurrency) await sleep(POLL_MS);
          returning--;
        });
        await line;
      },
    };
  };
}
