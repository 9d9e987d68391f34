// Describes the result of one attempt at a page, and has the functions that interpret it. It sends nothing.
//
// The loop in turns.ts calls them after each request. A "rule" is the user's function that recognises bans. A `Turn`
// is an answer of the forwarder. `R` is the HTTP library's request, and `T` its response.
import type { Block } from "./block-table.js";
import { adviceFor } from "./block-warnings.js";
import { BLOCK_HEADER } from "./blocks.js";
import { newCookies } from "./cookies.js";
import { isSigned, type PageRequest } from "./credentials.js";
import type { Download } from "./download.js";
import { LeaseError, type Turn } from "./forwarder.js";
import type { Failure } from "./log-counts.js";
import type { Result, SiteResponse } from "./options.js";

/** The statuses with which a site rejects a signature that it has seen before. */
const REPLAY_STATUSES = [401, 403];
/** How Node.js, rustls, Chromium and Firefox say that they do not accept a certificate. */
const BAD_CERTIFICATE =
  /^(\w+_)?CERT(_\w+)? |^UNABLE_TO_VERIFY_LEAF|InvalidCertificate\(|net::ERR_CERT_|SEC_ERROR_[A-Z]|SSL_ERROR_BAD_CERT/;
/** A code such as ECONNRESET, which is safe to quote. */
const ERROR_CODE = /^[A-Z_\d]{5,60}$/;
/** The statuses that are no sign of an unknown ban: the page is missing, or the program handles the refusal itself. */
const ORDINARY_ERRORS = [403, 404, 410, 429];
/** What the log calls a failure with each result. */
const FAILURE_KINDS = {
  Banned: "Forbidden",
  RateLimited: "RateLimited",
  Error: "ServerError",
  OK: "ServerError",
} as const;

/** A response, in the same form for all libraries. */
export interface Reply<T> extends Omit<SiteResponse, "text"> {
  /** The whole body. It is missing for a download that is still running. */
  body?: Buffer | string;
  /** The lines of `Set-Cookie`. A browser handles them itself. */
  setCookies?: string[];
  /** The headers of the request, if the library or its hooks may have added some. */
  sentHeaders?: Record<string, string>;
  /** What a browser shows. The rule gets this in place of the body. */
  rendered?: string;
  /** Whether a browser has followed redirects to `url`, which may be that of a block page. */
  wasRedirected?: boolean;
  /** Whether a browser has failed to pass this challenge, which then counts like any other block. */
  hasFailedChallenge?: boolean;
  /** The library's own response. */
  value: T;
  /** Ends a running download that nobody will read. */
  discard?(): unknown;
}

/** A page or its last refusal, with the requests that have led to it, and the name of its block. */
export type Loaded<R, T> = Reply<T> & {
  chain: R[];
  block?: string;
  /** It is set if the body is still arriving, and has to hear how that goes on. */
  download?: Download;
};

/** One request that was sent. It has either a `reply` or an `error`, and the `report` is for the forwarder. */
export interface Attempt<T> {
  reply?: Reply<T>;
  error?: unknown;
  isGood?: boolean;
  block?: Block;
  /** Whether the site cannot have carried out the request. */
  hadNoEffect: boolean;
  report: { result?: Result; httpStatus?: number; retryAfterSeconds?: number };
}

/** Returns what a status means if nothing else is known about the response. */
export function resultOf(status: number): Result {
  if (status >= 500 && status < 600) return "Error";
  if (status === 403) return "Banned";
  return status === 429 ? "RateLimited" : "OK";
}

export function isRefusal(status: number): boolean {
  return resultOf(status) !== "OK";
}

/** Whether a status that the program gets, such as 451, may be the site's way to refuse an exit. */
export function isOddStatus(status: number): boolean {
  return status >= 400 && status < 500 && !ORDINARY_ERRORS.includes(status);
}

/**
 * Returns the reply as a loaded page, whose header `Px-Block` names its block. Any other value is removed, because it
 * comes from the site, or from a forwarder that does not know the user's options.
 */
export function marked<R, T>(reply: Reply<T>, chain: R[], block?: Block): Loaded<R, T> {
  if (block) reply.headers[BLOCK_HEADER] = block.name;
  else delete reply.headers[BLOCK_HEADER];
  return { ...reply, chain, block: block?.name };
}

/**
 * Returns the new cookies that a refusal sets, because the site may serve a request that sends them back. The cookies
 * of a known block page are left out, because it sets them for other reasons.
 */
export function askedCookies(request: PageRequest, { reply, isGood, block }: Attempt<unknown>) {
  if (!reply || isGood || block) return [];
  return isRefusal(reply.status) ? newCookies(request.headers, reply.setCookies) : [];
}

/** Whether the site seems to reject a retry only because it has seen its signature in the attempt before. */
export function isRejectedReplay(
  request: PageRequest,
  earlier: Attempt<unknown>,
  { reply }: Attempt<unknown>,
): boolean {
  const mayHaveArrived = Boolean(earlier.reply) || !earlier.hadNoEffect;
  const isNewAnswer = reply?.status !== earlier.reply?.status;
  const isNewRejection = isNewAnswer && REPLAY_STATUSES.includes(reply?.status ?? 0);
  return mayHaveArrived && isNewRejection && isSigned(request);
}

/** Returns the code of an error as text. The errors of `fetch` have their code in `cause`. */
function codeOf(error: unknown): string {
  const { code, cause } = (error ?? {}) as { code?: unknown; cause?: { code?: unknown } };
  return `${cause?.code ?? code}`;
}

export function isBadCertificate(error: unknown): boolean {
  return !(error instanceof LeaseError) && BAD_CERTIFICATE.test(`${codeOf(error)} ${error}`);
}

/** A failure for the log, without the proxy and the origin, which only the caller knows. */
type Description = Omit<Failure, "proxy" | "origin">;

/** Describes a failed attempt for the log. If no response has come, the forwarder's next answer says why. */
export function describeFailure(attempt: Attempt<unknown>, answer: Partial<Turn>, inBrowser?: boolean): Description {
  if (!attempt.reply || answer.failure) return describeError(attempt.error, answer.failure);
  return describeRefusal(attempt.reply.status, attempt, inBrowser);
}

/** Describes an attempt without a response of the site. `failure` is what the forwarder knows about it. */
function describeError(error: unknown, failure: Turn["failure"]): Description {
  const code = codeOf(error);
  const detail = ERROR_CODE.test(code) ? ` (${code})` : "";
  const ownText = error instanceof LeaseError ? error.message : "no response";
  return {
    kind: failure?.kind ?? "NoResponse",
    answer: (failure?.answer ?? ownText) + detail,
    isBadCertificate: isBadCertificate(error),
  };
}

/** Describes a response with which the site has refused a request. */
function describeRefusal(status: number, { report, block }: Attempt<unknown>, inBrowser?: boolean): Description {
  const isBusy = !report.result && status === 503 && report.retryAfterSeconds !== undefined;
  const kind = isBusy ? "Busy" : FAILURE_KINDS[report.result ?? resultOf(status)];
  if (!block) return { kind, answer: `status ${status}`, name: `${status}`, block: undefined };
  const advice = adviceFor(block, inBrowser).replace(/^./, (first) => first.toLowerCase());
  return {
    kind,
    answer: `status ${status}, ${block.name}`,
    name: block.name,
    block: `${block.title} (${block.name}): ${advice}`,
  };
}
