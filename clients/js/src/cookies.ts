// Handles sites that refuse a request, set a cookie, and serve whoever sends it back. Such a refusal is not the exit's
// fault.
//
// If the HTTP library has a cookie jar, we repeat the request through the same exit. If only the program can have one,
// we "offer" it the refusal, so that it can store the cookie. Many defences also set a cookie when they ban an exit, so
// both remedies are bounded. Times are in seconds.
import { seconds } from "./crawl-log.js";
import { Recent } from "./recent.js";

/** The number of repetitions in a row that may fail despite a new cookie. */
const MAX_FAILED_REPEATS = 3;
/** The time after which a remedy that has not helped is tried again. */
const TRY_AGAIN_SECONDS = 60;
/** The attempts that a page gets while it is unknown whether the program has a jar. */
const ATTEMPTS_WITHOUT_JAR = 3;
/** The number of names or values that we remember for one host. */
const MAX_COOKIES = 100;

type Headers = Record<string, string>;
export interface Cookie {
  name: string;
  value: string;
}

function parse(pair: string): Cookie {
  const [name = "", ...value] = pair.split("=");
  return { name: name.trim(), value: value.join("=").trim() };
}

function format({ name, value }: Cookie): string {
  return `${name}=${value}`;
}

function isCookieHeader(name: string): boolean {
  return name.toLowerCase() === "cookie";
}

function parseHeader(header = ""): Cookie[] {
  return `${header}`.split(";").flatMap((pair) => (pair.trim() ? [parse(pair)] : []));
}

function cookiesOf(headers: Headers = {}): Cookie[] {
  return Object.entries(headers).flatMap(([name, value]) => (isCookieHeader(name) ? parseHeader(value ?? "") : []));
}

/** Whether a line of `Set-Cookie` deletes its cookie. */
function isDeletion(line: string): boolean {
  const [, maxAge] = /;\s*max-age=(-?\d+)/i.exec(line) ?? [];
  const [, expires = ""] = /;\s*expires=([^;]+)/i.exec(line) ?? [];
  return maxAge ? Number(maxAge) <= 0 : Date.parse(expires) <= Date.now();
}

/** Returns the cookies that these lines of `Set-Cookie` set, and that the request has lacked or had with another value. */
export function newCookies(headers: Headers | undefined, lines: string[] = []): Cookie[] {
  if (!lines.length) return [];
  const sent = cookiesOf(headers).map(format);
  return lines
    .filter((line) => !isDeletion(line))
    .map((line) => parse(line.split(";")[0] ?? ""))
    .filter((cookie) => cookie.name && !sent.includes(format(cookie)));
}

export function withCookieHeader(headers: Headers, cookie: string): Headers {
  const name = Object.keys(headers).find(isCookieHeader) ?? "cookie";
  return { ...headers, [name]: cookie };
}

/** The names of the cookies that each jar or crawl has from refusals alone. They are no sign of a login. */
const namesFromRefusals = new WeakMap<object, Set<string>>();

/** Remembers which cookies this jar gets from a refusal. */
export function noteCookiesOfRefusal(jar: object, sent: Headers | undefined, lines?: string[]): void {
  const names = namesFromRefusals.get(jar) ?? new Set();
  namesFromRefusals.set(jar, names);
  const sentNames = cookiesOf(sent).map(({ name }) => name);
  for (const { name } of newCookies(sent, lines)) if (!sentNames.includes(name)) names.add(name);
}

/** Whether these headers have a cookie that their jar has not got from a refusal. Without a jar, any cookie counts. */
export function mayHaveLogin(jar: object | undefined, headers: Headers | undefined): boolean {
  const fromRefusals = jar && namesFromRefusals.get(jar);
  return cookiesOf(headers).some(({ name }) => !fromRefusals?.has(name));
}

/** A refusal that was passed to the program, so that it can store the cookies. */
interface Offer {
  at: number;
  exit: string;
  cookies: Recent<string, true>;
  /** When the program first sent one of these cookies back, which shows that it has a jar. */
  returnedAt?: number;
  /** Whether the exit that was refused has since been served with the cookie. */
  hasHelped?: boolean;
}

/** A refusal with new cookies, and what is known about its page. */
interface CookieRefusal {
  cookies: Cookie[];
  exit: string;
  pageBeganAt: number;
  /** The attempts at the page, including this one. */
  attempts: number;
  hasHostServed: boolean;
}

/** Whether a page that was called too early for the cookie of this offer goes back to the program too. */
function mayJoin(offer: Offer, { hasHostServed, attempts }: CookieRefusal): boolean {
  const programHasJar = offer.returnedAt !== undefined;
  const areRetriesHopeless = !hasHostServed && attempts >= ATTEMPTS_WITHOUT_JAR;
  return programHasJar || areRetriesHopeless;
}

/** A further offer needs a program with a jar, and a last offer that has helped or was long ago. */
function mayOfferAgain(last: Offer): boolean {
  if (!last.returnedAt) return false;
  return last.hasHelped || seconds() > last.at + TRY_AGAIN_SECONDS;
}

/** What one host has shown about the cookies of its refusals. */
export class HostCookies {
  /** The cookies that good pages set too, so that the site cannot insist on them. */
  readonly #routineNames = new Recent<string, true>(MAX_COOKIES);
  #offer?: Offer;
  #failedRepeats = 0;
  #repeatFailedAt = -Infinity;

  /** Records that the program has asked for a page with these headers, which may return an offered cookie. */
  noteCall(headers: Headers | undefined, at: number): void {
    if (this.#offer && this.#hasOfferedCookie(headers)) this.#offer.returnedAt ??= at;
  }

  /** Records a good page, with the headers of its request and the cookies that it sets. */
  noteSuccess(headers: Headers | undefined, exit: string, cookies: Cookie[]): void {
    for (const { name } of cookies) this.#routineNames.set(name, true);
    if (this.#offer?.exit === exit && this.#hasOfferedCookie(headers)) this.#offer.hasHelped = true;
  }

  /** Whether a request should be repeated through the same exit, once the library's jar has the new cookies. */
  mayRepeat(): boolean {
    return this.#failedRepeats < MAX_FAILED_REPEATS || seconds() > this.#repeatFailedAt + TRY_AGAIN_SECONDS;
  }

  /** Records the result of a repetition with the new cookies. */
  noteRepeat(hasWorked: boolean): void {
    this.#failedRepeats = hasWorked ? 0 : this.#failedRepeats + 1;
    if (!hasWorked) this.#repeatFailedAt = seconds();
  }

  /** Decides whether the program gets this refusal, because only it can store the cookies and send them. */
  offer(refusal: CookieRefusal): boolean {
    let offer = this.#offer;
    if (offer && refusal.pageBeganAt < (offer.returnedAt ?? offer.at)) {
      // This page was called before the program had the cookie, so our retries would never send it.
      if (!mayJoin(offer, refusal)) return false;
    } else {
      if (offer && !mayOfferAgain(offer)) return false;
      if (refusal.cookies.every(({ name }) => this.#routineNames.has(name))) return false;
      offer = { at: seconds(), exit: refusal.exit, cookies: new Recent(MAX_COOKIES) };
      this.#offer = offer;
    }
    for (const cookie of refusal.cookies) offer.cookies.set(format(cookie), true);
    return true;
  }

  #hasOfferedCookie(headers: Headers | undefined): boolean {
    return cookiesOf(headers).some((cookie) => this.#offer?.cookies.has(format(cookie)));
  }
}
