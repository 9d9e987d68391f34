// Builds the "control request", with which the forwarder tests an exit. It is a GET of the origin's front page.
//
// It may go through any exit, and the program does not know of it. So it must show no login and change nothing.
import type { PageRequest } from "./credentials.js";

/** The headers that describe the client. Any other header may contain a login. */
const CLIENT_HEADER = /^(user-agent|accept|accept-language|accept-encoding|sec-ch-ua.*|sec-fetch-.*)$/i;
/** The options of `tls.connect` and of got's `https` that may identify the client. */
const TLS_IDENTITY = /^(cert|certificate|key|pfx|passphrase|pskCallback|secureContext|session)$|Engine$|^privateKey/;

export type ControlRequest = Required<PageRequest>;

export function clientHeadersOf(headers: Record<string, string> = {}): Record<string, string> {
  return Object.fromEntries(Object.entries(headers).filter(([name]) => CLIENT_HEADER.test(name)));
}

/** Returns the control request for the origin of a request that has failed. The forwarder may choose another `path`. */
export function controlRequestFor({ url, headers }: PageRequest, path = "/"): ControlRequest {
  return { url: new URL(url).origin + path, method: "GET", headers: clientHeadersOf(headers) };
}

/** Returns the options for TLS without a client certificate. They are the same object if they have none. */
export function withoutIdentity<Options extends object>(tls: Options): Partial<Options> {
  const kept = Object.entries(tls).filter(([name]) => !TLS_IDENTITY.test(name));
  return kept.length === Object.keys(tls).length ? tls : (Object.fromEntries(kept) as Partial<Options>);
}
