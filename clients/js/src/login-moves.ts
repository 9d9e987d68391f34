// Notices when a site sees the login of a crawl from another address, whatever the reason for the move was.
//
// A crawl has logged in if it sends credentials, either in a named session or after a POST. Times are in seconds.
import { crawlLog, seconds } from "./crawl-log.js";
import type { PageRequest } from "./credentials.js";
import type { Forwarder } from "./forwarder.js";
import type { Exchange } from "./page-state.js";
import { Recent } from "./recent.js";

/** The number of hosts that we remember. */
const MAX_HOSTS = 500;

/** Where a host has served the session, or the POST that may have been a login. */
interface KnownExit {
  /** It is missing after a move, until another exit has worked. */
  address?: string;
  /** Requests that began before this time may still have got other exits. */
  since: number;
  /** Whether all requests stay there. After a POST, the next request with credentials through that exit shows it. */
  isKept: boolean;
  hasFailed?: boolean;
}

export class LoginMoves {
  /** Whether a browser may have logged in, because it has a named session or has submitted a form. */
  hasBrowserLogin = false;
  readonly #exits = new Recent<string, KnownExit>(MAX_HOSTS);
  readonly #forwarder: Forwarder;

  constructor(forwarder: Forwarder) {
    this.#forwarder = forwarder;
  }

  /** Records the exit of an exchange, and warns if a login has moved to it. */
  note(
    { turn, address, host, started, attempt }: Exchange<PageRequest, unknown>,
    { idempotent, credentials }: { idempotent: boolean; credentials: boolean },
  ): void {
    const { hasSession, hasNamedSession } = this.#forwarder;
    const known = this.#exits.get(host) ?? { since: -Infinity, isKept: hasSession };
    if (!address || turn.fallback || started < known.since) return;
    const remember = (isKept: boolean, exit?: string) =>
      this.#exits.set(host, { address: exit, since: seconds(), isKept });
    if (!known.isKept) {
      if (credentials && address === known.address) remember(true, address);
      else if (attempt.isGood && !idempotent) remember(false, address);
    } else if (address === known.address) {
      known.hasFailed = !attempt.isGood;
    } else {
      // At a gateway, a session's exit gets another name with each lease, although its address stays.
      const hasMoved = known.address && (!turn.gateway || known.hasFailed);
      const hasLogin = this.hasBrowserLogin || !hasSession || (hasNamedSession && credentials);
      if (hasMoved && hasLogin) crawlLog.tellOfMovedLogin(host);
      if (attempt.isGood || known.address) remember(true, attempt.isGood ? address : undefined);
    }
  }
}
