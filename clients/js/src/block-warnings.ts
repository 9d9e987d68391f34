// Tells the user about known blocks, in the words of the forwarder's log. It works with every version of the forwarder.
import { ADVICE, type Block } from "./block-table.js";
import { Recent } from "./recent.js";

const MAX_HOSTS = 4096;
/** Every exit counts as blocked after so many block pages in a row, and this long. They often come before the good pages. */
const IN_A_ROW = 3;
const BLOCKED_MS = 10_000;
/** How far a block is known to reach, from the least to the most. With `page`, a block page was not retried. */
const EXTENTS = ["page", "everyExit"] as const;
/** The usual advice for these blocks is to take a browser. */
const BROWSER_ADVICE = {
  ...ADVICE,
  browser: "Your browser has not passed it, so ask the site for access or for an API.",
  either: ADVICE.exit,
};

/** All crawlers and browser contexts of the process share this, so that the user gets one warning. */
const warned = new Recent<string, number>(MAX_HOSTS);

export function adviceFor({ helps }: Block, inBrowser?: boolean): string {
  return (inBrowser ? BROWSER_ADVICE : ADVICE)[helps];
}

/** Warns once for each host and block, and again only if the block turns out to reach further. */
export function warnOfBlock(host: string, block: Block, extent: (typeof EXTENTS)[number], inBrowser?: boolean): void {
  const { name, title } = block;
  const key = `${host} ${name}`;
  if ((warned.get(key) ?? -1) >= EXTENTS.indexOf(extent)) return;
  warned.set(key, EXTENTS.indexOf(extent));
  const reach = extent === "page" ? ", and your program gets this page" : " through every exit that was tried";
  process.emitWarning(
    `${host} answers with ${title} (${name})${reach}. ${adviceFor(block, inBrowser)}`,
    "LeaseWarning",
  );
}

/** The block pages that each host has sent since its last good response. */
export class BlockStreaks {
  readonly #streaks = new Recent<string, { since: number; length: number }>(MAX_HOSTS);

  add(host: string, block: Block, inBrowser?: boolean): void {
    const { since = performance.now(), length = 0 } = this.#streaks.get(host) ?? {};
    this.#streaks.set(host, { since, length: length + 1 });
    if (length + 1 >= IN_A_ROW && performance.now() >= since + BLOCKED_MS)
      warnOfBlock(host, block, "everyExit", inBrowser);
  }

  end(host: string): void {
    this.#streaks.delete(host);
  }
}
