// The types of the loop in turns.ts: what it needs of a library, and what it knows about the page that it loads.
//
// - A "page" is one URL with all its attempts and redirects, and a "hop" is a request that follows a redirect.
// - A "turn" is the forwarder's permission to send one request.
// - A "control request" tests an exit with the front page.
// - A "restart" is a new first turn after an error of the forwarder.
// - A `Place` is the page's share of the limit on concurrent pages.
// - `R` is the library's request, and `T` its response.
import type { Attempt, Reply } from "./attempt.js";
import type { Block } from "./block-table.js";
import type { ControlRequest } from "./control-request.js";
import type { PageRequest } from "./credentials.js";
import type { Deadline } from "./deadline.js";
import type { Turn } from "./forwarder.js";
import type { Place } from "./places.js";

/** For this long, a page that gets no response may restart without limit, because its proxies may be down. */
const OUTAGE_MS = 300_000;

/** What the loop needs of a library in order to load one page. */
export interface Sender<R, T> {
  /** Sends one request. `user` is the proxy user name that leads to the turn's exit. */
  send(request: R, user: string, exit: string, deadline?: AbortSignal): Promise<Reply<T>>;
  /** Sends a control request as the library sent `failed`, but without a jar, hooks or a client certificate. */
  sendControl(control: ControlRequest, failed: R, user: string, deadline?: AbortSignal): Promise<Reply<unknown>>;
  signal?: AbortSignal;
  browser?: boolean;
  place?: Place;
  /** Whether a crawler's other pages go on while this one waits. */
  isOfCrawler?: boolean;
  /** Returns the request that follows a redirect. `chain` has the requests so far, and ends with that of the reply. */
  follow?(chain: R[], reply: Reply<T>): Promise<R | undefined> | R | undefined;
  /** Who can send back the cookies of a refusal: the library at our next attempt, or only the program above us. */
  jar?: "Library" | "Program";
  /** Stores the cookies of a response that the library does not get. */
  keepCookies?(request: R, reply: Reply<T>): Promise<void>;
  /** Returns the request that the library would send now in place of one that was sent before. */
  renew?(request: R): Promise<R> | R;
  /** Whether `renew` runs the hooks that have signed this request. */
  signsAgain?(request: R): boolean;
  /** Whether `send` follows redirects itself. A refusal then does not show that a POST has had no effect. */
  followsRedirects?: boolean;
  /** Recognises errors that say nothing about the exit or the site. They are thrown at once. */
  isLocal?(error: unknown): boolean;
  /** Runs when an attempt has failed, before the page waits for its next turn. */
  afterFailure?(attempt: Attempt<T>): void;
  /** Takes over the report of a success. Until that is sent, the lease keeps its exit. */
  defer?(report: () => Promise<unknown>): void;
}

/** What the requests to the forwarder for one page share. */
export interface Asking extends Pick<Sender<unknown, unknown>, "signal" | "place"> {
  /** The host of the page's next request. */
  target: string;
  /** The origin of that request. The forwarder gets this, because one port of a host may fail while another serves. */
  origin: string;
  /** Whether that request may be sent twice. If not, the forwarder gives it no exit that is being tested. */
  idempotent?: boolean;
  /** Whether it has a cookie or `Authorization`. */
  credentials?: boolean;
  deadline: Deadline;
  beganAt: number;
  /** When the page stops waiting for a fallback pool. */
  fallbackDeadline: number;
  /** When the present request was sent. It is missing while the page waits. */
  sendsSince?: number;
  /** What the last attempt has got, if it has failed. */
  lastFailure?: string;
  /** Why the forwarder has no exit for the page. */
  obstacle?: string;
}

/** A block that was given up, and the requests that have led to it. */
export interface GivenUpBlock<R> {
  chain: R[];
  block: Block;
}

/** A failed attempt, and the requests that have led to it. */
export type Refusal<R, T> = Attempt<T> & { chain: R[] };

/** The state of a page from its first turn to its end. */
export interface PageState<R extends PageRequest, T> {
  readonly sender: Sender<R, T>;
  readonly asking: Asking;
  /** The block page that has redirected to this page, if there was one. */
  readonly behind?: GivenUpBlock<R>;
  /** The time from which a restart counts even if the page has had no response. */
  readonly outageEnd: number;
  /** The requests that have had a turn, and so have to be renewed before they are sent again. */
  readonly usedRequests: WeakSet<R>;
  turn: Turn;
  /** Whether the page has ended its turn without asking for another one. */
  hasGivenBackTurn: boolean;
  /**
   * The chain of requests that ends with the one at which a retry begins. The retry follows the later redirects anew.
   * But if the forwarder's action after a failure is `Follow`, only the hop that has failed is repeated.
   */
  start: R[];
  /** The requests so far, ending with the one that is sent next. */
  next: R[];
  /** The last attempt that has failed. */
  refused?: Refusal<R, T>;
  /** Whether a POST has been sent again since `refused`. It may have been carried out, so `refused` is out of date. */
  isRefusalStale: boolean;
  hasControlFailed: boolean;
  attempts: number;
  blockPages: number;
  restarts: number;
  /**
   * Counts the last failure for the log. It needs the forwarder's answer to the report, which says whether the page is
   * lost.
   */
  countFailure?: (answer: Partial<Turn>) => void;
}

/** The page's own request in one turn, and what came of it. */
export interface Exchange<R, T> {
  turn: Turn;
  /** The address of the exit, if it has only one. */
  address?: string;
  host: string;
  request: R;
  /** The requests that have led to `request`, and that one itself. */
  chain: R[];
  started: number;
  /** Whether the page has used its own request before. */
  isRepetition: boolean;
  /** Whether an earlier attempt at the page has failed. */
  followsFailure: boolean;
  attempt: Attempt<T>;
  /** What the forwarder hears about the attempt. */
  report: object;
  /** Whether the response is a challenge that can still be answered. */
  challenge?: boolean;
  /** Whether the program has to answer that challenge, which is the case in a session without `raiseRefused`. */
  isForProgram?: boolean;
}

export function beginPage<R extends PageRequest, T>(
  first: R,
  turn: Turn,
  sender: Sender<R, T>,
  asking: Asking,
  behind?: GivenUpBlock<R>,
): PageState<R, T> {
  const start = [...(behind?.chain ?? []), first];
  return {
    sender,
    asking,
    behind,
    outageEnd: performance.now() + OUTAGE_MS,
    usedRequests: new WeakSet(),
    turn,
    hasGivenBackTurn: false,
    start,
    next: start,
    isRefusalStale: false,
    hasControlFailed: false,
    attempts: 0,
    blockPages: 0,
    restarts: 0,
  };
}
