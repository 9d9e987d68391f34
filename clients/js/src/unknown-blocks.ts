// Notices a block that neither the table nor the user's rule knows: some exits keep getting the same status, redirect or
// body, while other exits get pages. It then warns the user, and proposes a "rule", which is a function that recognises
// the ban. This is a port of `_blocks/unknown.py` of the Python client.
//
// A "page" is a response that shows that the site works, which is mostly one with status 200. A block page with that
// status counts too, so a kind of answer is compared only with the pages of other kinds.
import { createHash } from "node:crypto";
import { MAX_BODY_BYTES } from "./block-table.js";
import { type Head, smallBody } from "./blocks.js";
import { crawlLog, seconds, warn } from "./crawl-log.js";
import { Recent } from "./recent.js";

/** The equal answers in a row that make an exit suspect, if other exits have got ANSWER_STREAK pages meanwhile. */
const ANSWER_STREAK = 5;
/** The numbers of exits, kinds of answers, targets of redirects, and bodies that we remember for each site. */
const MAX_EXITS = 1000;
const MAX_KINDS = 64;
const MAX_TARGETS = 64;
const MAX_SAMPLES = 4;
/** The characters at the start of two bodies that are compared, without the URL's path and without numbers and IDs. */
const COMPARED_LENGTH = 2048;
const MAX_LOCATION_LENGTH = 200;
/** The bounds for a "marker", which is a text by which a rule can recognise the block page. */
const MIN_MARKER_LENGTH = 4;
const MAX_MARKER_LENGTH = 60;
/** Stands for the status of a page whose body is missing or too large. */
const NOT_COMPARABLE = 0;
const LOGIN_ADVICE =
  ' If your crawl logs in, the site may tie the login to one proxy, so set the option session: "NAME" to keep that proxy.';

/** What a response looks like, as far as we compare it with others. Those with the same key look the same. */
interface Look {
  key: string;
  /** The HTTP status, or NOT_COMPARABLE. */
  status: number;
  /** The URL that a redirect names, without its query, and the host and path to which it leads. */
  location?: string;
  target?: string;
  /** Whether the library has followed the redirect itself, so that a rule sees only the last URL. */
  isFollowed?: boolean;
  body?: Buffer;
}

/** The answers that look the same. */
interface Kind {
  key: string;
  /** How many of the site's pages were of this kind. */
  pages: number;
  /**
   * How often an exit has got this answer, and then another one. Such an answer is probably about the page, so each
   * time makes the streak longer that is needed for a warning. A search for a marker that has failed counts too.
   */
  brokenStreaks: number;
}

/** The answers of one kind that an exit has got in a row. */
interface AnswerStreak {
  kind: Kind;
  /** How many pages of other kinds the site had served when it began. */
  otherPagesBefore: number;
  length: number;
  /** Its latest URLs. The same body or redirect for one of these does not make it longer. */
  urls: string[];
}

function hostAndPath(url: string, base?: string): string {
  const { hostname, pathname } = new URL(url, base);
  return hostname + pathname;
}

function lookOfRedirect(url: string, status: number, to: string): Look {
  const [location = ""] = to.split("?");
  const target = URL.canParse(location, url) ? hostAndPath(location, url) : undefined;
  // The warning quotes the location, so it must be short and have no password.
  const canQuote = location.length <= MAX_LOCATION_LENGTH && !location.includes("@");
  const leadsElsewhere = target && target !== hostAndPath(url);
  const look = { key: `${status} ${location}`, status };
  return leadsElsewhere && canQuote ? { ...look, location, target } : look;
}

function lookOf(url: string, { status, headers }: Head, whole?: Buffer | string): Look {
  if (status >= 300 && status < 400) return lookOfRedirect(url, status, `${headers.location ?? ""}`);
  if (status !== 200) return { key: `${status}`, status };
  const body = smallBody(whole);
  if (!body) return { key: "", status: NOT_COMPARABLE };
  const { pathname } = new URL(url);
  const start = body.toString("latin1", 0, 2 * COMPARED_LENGTH);
  // A block page may quote the path and an ID, so the path and all hexadecimal digits are removed before hashing.
  const withoutPath = pathname === "/" ? start : start.replaceAll(pathname, "");
  const steady = withoutPath.replace(/[\da-f]+/gi, "");
  const hash = createHash("sha256").update(steady.slice(0, COMPARED_LENGTH), "latin1").digest("base64");
  return { key: `${status} ${hash}`, status, body };
}

/** Writes a text of the site as a string of JavaScript that is safe to print. */
function quote(text: string): string {
  return JSON.stringify(text).replace(/[^ -~]/g, (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** Returns what an exit keeps getting, and a rule that matches it. */
function describe({ status, location, isFollowed, body }: Look, marker: string): { what: string; rule: string } {
  if (location) {
    const field = isFollowed ? "url" : "headers";
    const value = isFollowed ? "url" : "String(headers.location)";
    const rule = `({ ${field} }) => ${value}.split("?")[0] === ${quote(location)}`;
    return { what: `a redirect to ${quote(location)} for different URLs`, rule };
  }
  if (!body) return { what: `status ${status}`, rule: `({ status }) => status === ${status}` };
  // Larger pages were not compared, so they may have the marker too.
  const test = marker ? `text.length <= ${MAX_BODY_BYTES} && text.includes(${quote(marker)})` : "!text";
  return { what: "the same body for different URLs", rule: `({ status, text }) => status === ${status} && ${test}` };
}

/** Tells the user what a proxy keeps getting from a host, and which rule would recognise it. */
function warnOfAnswer(proxy: string, host: string, look: Look, marker: string): void {
  const { what, rule } = describe(look, marker);
  const start = `${proxy} keeps getting ${what} from ${host}, but other exits do not.`;
  const mayBeLogin = look.body || look.target || look.status === 401;
  const advice = mayBeLogin ? LOGIN_ADVICE : "";
  warn(`${start}${advice} If that answer is a ban, set this option:\nrule: ${rule} && "Banned"`);
}

/** Returns the topic of an answer: "body", "redirect" or its status. The user gets one warning for each topic. */
function topicOf({ body, target, status }: Look): string {
  if (body) return "body";
  return target ? "redirect" : `${status}`;
}

/** Watches the answers of one site for a block that is not known. */
export class UnknownBlocks {
  readonly #streaks = new Recent<string, AnswerStreak>(MAX_EXITS);
  readonly #kinds = new Recent<string, Kind>(MAX_KINDS);
  /** How many redirects have led to each host and path. */
  readonly #targets = new Recent<string, number>(MAX_TARGETS);
  /** The latest bodies of different kinds. We keep none until an exit gets a body twice. */
  readonly #samples = new Recent<string, Buffer>(MAX_SAMPLES);
  /** The key of the answer about which we have warned, for each topic. */
  readonly #warned = new Map<string, string>();
  /** The number of the site's responses that count as pages. */
  #pages = 0;

  /** Takes a response that counts as good. Warns once for each status, once for a redirect and once for a body. */
  add(exit: string, proxy: string, url: string, response: Head & { url: string }, body?: Buffer | string): void {
    const lastUrl = URL.canParse(response.url) ? response.url : url;
    if (lastUrl !== url) this.#add(exit, proxy, url, { ...lookOfRedirect(url, 302, lastUrl), isFollowed: true });
    this.#add(exit, proxy, lastUrl, lookOf(lastUrl, response, body));
  }

  /** Adds one answer, and warns if its exit has got enough equal ones while other exits got pages. */
  #add(exit: string, proxy: string, url: string, look: Look): void {
    const { key, status, target, body } = look;
    const redirectsToUrl = this.#targets.size ? this.#targets.get(hostAndPath(url)) : undefined;
    if (target) {
      this.#targets.set(target, (this.#targets.get(target) ?? 0) + 1);
    } else if (redirectsToUrl || (status >= 300 && status < 400)) {
      // This answer is not compared. The target of several redirects does not even count as a page, because it may be
      // the block page.
      if (status === 304 || (redirectsToUrl === 1 && status < 300)) this.#pages++;
      return;
    }
    const streak = this.#continueStreak(exit, url, look);
    // The previous body of this kind is read before the new one replaces it, because a marker must be in both.
    const previousBody = this.#samples.get(key);
    const keepsSamples = this.#samples.size > 0 || streak.length > 1;
    if (body && keepsSamples) this.#samples.set(key, body);

    const topic = topicOf(look);
    if (this.#warned.has(topic)) {
      if (this.#warned.get(topic) === key) crawlLog.suspect(new URL(url).hostname, seconds());
      return;
    }
    if (!this.#looksLikeBlock(streak, look)) return;
    // An answer without a body needs no marker, and gets the empty one. `undefined` means that the search has failed.
    const marker = body?.length ? this.#findMarker(body, key, previousBody) : "";
    if (marker === undefined) {
      // No rule could tell this body from the others, so a much longer streak must come before we search again.
      streak.kind.brokenStreaks++;
      return;
    }
    this.#warned.set(topic, key);
    const { hostname } = new URL(url);
    crawlLog.suspect(hostname, seconds());
    warnOfAnswer(proxy, hostname, look, marker);
  }

  /** Whether an exit has got this answer often enough in a row, while other exits have got enough other pages. */
  #looksLikeBlock({ kind, length, otherPagesBefore }: AnswerStreak, { status, body }: Look): boolean {
    if (status === NOT_COMPARABLE) return false;
    const neededLength = ANSWER_STREAK * (1 + kind.brokenStreaks);
    if (length < neededLength) return false;
    const otherPagesSince = this.#pages - kind.pages - otherPagesBefore;
    if (otherPagesSince < ANSWER_STREAK) return false;
    const isUsualBody = body && this.#isUsual(kind);
    return !isUsualBody;
  }

  /** Adds an answer to the run of equal ones that its exit has got, or begins a new run. */
  #continueStreak(exit: string, url: string, { key, status, target }: Look): AnswerStreak {
    let streak = this.#streaks.get(exit);
    if (streak?.kind.key !== key) {
      if (streak) streak.kind.brokenStreaks++;
      const kind = this.#kinds.get(key) ?? { key, pages: 0, brokenStreaks: 0 };
      streak = { kind, otherPagesBefore: this.#pages - kind.pages, length: 0, urls: [] };
    }
    this.#streaks.set(exit, streak);
    this.#kinds.set(key, streak.kind);
    if (status === NOT_COMPARABLE || status === 200) {
      this.#pages++;
      streak.kind.pages++;
    }
    // A body or a redirect says something only if it comes for different URLs.
    const isBareStatus = status > 200 && !target;
    if (isBareStatus || !streak.urls.includes(url)) {
      streak.urls = [url, ...streak.urls].slice(0, ANSWER_STREAK);
      streak.length++;
    }
    return streak;
  }

  /**
   * Whether this body is the site's normal one. If the other exits keep getting one body too, the body that fewer exits
   * get is taken for the block.
   */
  #isUsual(kind: Kind): boolean {
    const others = [...this.#streaks.values()].map((streak) => streak.kind).filter((other) => other !== kind);
    const isSteady = ({ key, pages, brokenStreaks }: Kind) =>
      this.#samples.has(key) && pages >= ANSWER_STREAK && !brokenStreaks;
    return others.some(isSteady) && 2 * others.length <= this.#streaks.size;
  }

  /**
   * Returns a text that only this kind of body has. Prefers the title, then other text, and then markup. Words with
   * digits are left out, as they may be IDs.
   */
  #findMarker(body: Buffer, key: string, earlier = body): string | undefined {
    const others = [...this.#samples].filter(([other]) => other !== key);
    const start = body.toString("utf8", 0, 2 * COMPARED_LENGTH);
    const texts = [...start.matchAll(/<(?:title|h1|h2|p)\b[^<>]*>([^<]+)/gi)].map(([, text = ""]) => text);
    // The texts are cut at line breaks, and at each word that has a digit or a slash.
    const pieces = [...texts, ...start.split(/[<>]/)].flatMap((text) => text.split(/[\r\n]|(?<!\S)\S*[\d/]\S*/));
    const found = pieces
      .map((piece) => piece.trim().slice(0, MAX_MARKER_LENGTH))
      .filter((marker) => marker.length >= MIN_MARKER_LENGTH && earlier.includes(marker))
      .find((marker) => !others.some(([, sample]) => sample.includes(marker)));
    if (!found) return undefined;
    // A whole title or text keeps its delimiters, so that "Check" does not match "Checkout".
    const whole = start.match(`(<title)?>\\s*${found.replace(/\W/g, "\\$&")}\\s*<(/title>)?`)?.[0];
    return whole && earlier.includes(whole) ? whole : found;
  }
}
