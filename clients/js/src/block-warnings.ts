// Warns the user when a site answers with a known block page, and says what helps against it.
//
// The warnings have the same words as the forwarder's log. The client writes them itself, so that they appear with
// every version of the forwarder. A block's "reach" says which pages and exits it is known to affect.
import { ADVICE, type Block } from "./block-table.js";
import { crawlLog, warn } from "./crawl-log.js";
import { Recent } from "./recent.js";

/** The most warnings that are remembered, each for one host and block. */
const MAX_HOSTS = 4096;
/**
 * The words for how far a block is known to reach, from the least to the most. With the first two, a block page was
 * not retried.
 */
const REACH = {
  page: ", and your program gets this page",
  failedPage: ", so this page fails",
  somePages: " for some pages, through every exit that was tried",
  oneExit: " through {proxy}, the only exit that was tried",
  everyExit: " through every exit that was tried",
};
const EXTENTS = Object.keys(REACH);
/** The advice for a program that already uses a browser, and so must not be told to use one. */
const BROWSER_ADVICE = {
  ...ADVICE,
  browser: "Your browser has not passed it, so ask the site for access or for an API.",
  either: ADVICE.exit,
};

/**
 * The widest reach of which the user was warned, as an index of EXTENTS, for each host and block. All crawlers and
 * browser contexts of the process share this, so that the user gets one warning.
 */
const warned = new Recent<string, number>(MAX_HOSTS);

export function adviceFor({ helps }: Block, inBrowser?: boolean): string {
  return (inBrowser ? BROWSER_ADVICE : ADVICE)[helps];
}

/** Warns once for each host and block, and again only if the block turns out to reach further. */
export function warnOfBlock(host: string, block: Block, reach: keyof typeof REACH, inBrowser?: boolean): void {
  const onlyProxy = crawlLog.onlyFailingProxy(host);
  const extent = reach === "everyExit" && onlyProxy ? "oneExit" : reach;
  const { name, title } = block;
  const key = `${host} ${name}`;
  if ((warned.get(key) ?? -1) >= EXTENTS.indexOf(extent)) return;
  warned.set(key, EXTENTS.indexOf(extent));
  const where = REACH[extent].replace("{proxy}", `${onlyProxy}`);
  warn(`${host} answers with ${title} (${name})${where}. ${adviceFor(block, inBrowser)}`);
}

/** Warns once that a challenge of a session is retried, and says how the program can get the challenge at once. */
export function warnOfRetriedChallenge(host: string, { name }: Block, status: number): void {
  const key = `${host} ${name} retried`;
  if (warned.has(key)) return;
  warned.set(key, 0);
  warn(
    `${host} challenges the exit of this session with status ${status} (${name}). Unless other exits are challenged too, ` +
      'the page is retried, and the session may move. If your program answers challenges, let a rule return "OK" for them.',
  );
}
