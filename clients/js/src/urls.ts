// Checks that a proxy can be leased for the host of a URL. The rules for host names are those of
// crates/crawl-api/src/target.rs.
import { BadUrlError, CONTROL_HOST } from "./forwarder.js";
import { check } from "./options.js";

/** One part of a host name between two dots. */
const LABEL = /^(?!-)[\w-]{1,63}(?<!-)$/;
const MAX_NAME_LENGTH = 253;

/** Says what is wrong with an HTTP URL that the parser accepts, if anything is. */
function findProblem({ hostname, port }: URL): string | undefined {
  const name = hostname.replace(/\.$/, "");
  const isName = name.length <= MAX_NAME_LENGTH && name.split(".").every((label) => LABEL.test(label));
  if (!isName && !hostname.startsWith("[")) return `"${hostname}" is neither a host name nor an IP address`;
  if (name === CONTROL_HOST) return `${CONTROL_HOST} is the forwarder itself, and no site`;
  return port === "0" ? "its port must be from 1 to 65535" : undefined;
}

export function originOf({ url }: { url: string }): string {
  return new URL(url).origin;
}

/** Returns the host for which a URL needs a lease, and throws if there can be none. */
export function hostOf(text: string): string {
  const url = new URL(text);
  check(/^https?:$/.test(url.protocol), `a URL must begin with http: or https:, not with ${url.protocol}`);
  const problem = findProblem(url);
  if (problem) throw new BadUrlError(problem);
  return url.hostname;
}
