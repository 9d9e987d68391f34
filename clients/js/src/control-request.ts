// Builds the "control request", with which the forwarder tests an exit. It is usually a GET of the origin's front page.
//
// It may go through any exit, and the program does not know of it. So it must show no login and change nothing.
import type { PageRequest } from "./credentials.js";
import type { Turn } from "./forwarder.js";

/** The headers that describe the client. Any other header may contain a login. */
const CLIENT_HEADER = /^(user-agent|accept|accept-language|accept-encoding|sec-ch-ua.*|sec-fetch-.*)$/i;
/** The options of `tls.connect` and of got's `https` that may identify the client. */
const TLS_IDENTITY = /^(cert|certificate|key|pfx|passphrase|pskCallback|secureContext|session)$|Engine$|^privateKey/;
/** A part of a path that cannot be a key or a token: a short word, or a number. */
const PLAIN_SEGMENT = /^([a-z._-]{0,10}|v?[0-9]{1,6})$/;

export type ControlRequest = Required<PageRequest>;

export function clientHeadersOf(headers: Record<string, string> = {}): Record<string, string> {
  return Object.fromEntries(Object.entries(headers).filter(([name]) => CLIENT_HEADER.test(name)));
}

/** Returns the control request that a turn asks for, at the origin of a request that has failed. */
export function controlRequestFor({ url, headers }: PageRequest, turn: Turn): ControlRequest {
  const { origin, pathname } = new URL(url);
  const path = turn.section ? sectionOf(pathname) : (turn.path ?? "/");
  return { url: origin + path, method: turn.section ? "OPTIONS" : "GET", headers: clientHeadersOf(headers) };
}

/** Returns a path up to its first part that might be a secret. */
function sectionOf(path: string): string {
  const segments = path.split("/");
  const end = segments.findIndex((segment) => !PLAIN_SEGMENT.test(segment));
  return end < 0 ? path : `${segments.slice(0, end).join("/")}/`;
}

/** Returns the options for TLS without a client certificate. They are the same object if they have none. */
export function withoutIdentity<Options extends object>(tls: Options): Partial<Options> {
  const kept = Object.entries(tls).filter(([name]) => !TLS_IDENTITY.test(name));
  return kept.length === Object.keys(tls).length ? tls : (Object.fromEntries(kept) as Partial<Options>);
}
