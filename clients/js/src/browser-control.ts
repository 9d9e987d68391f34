// Sends the control requests of a browser from Node.js. The browser would add its cookies and its extra headers, run
// the page's scripts and follow redirects.
import { once } from "node:events";
import { type IncomingMessage, type RequestOptions, request } from "node:http";
import { isIP } from "node:net";
import { connect } from "node:tls";
import type { Reply } from "./attempt.js";
import { MAX_BODY_BYTES } from "./block-table.js";
import type { ControlRequest } from "./control-request.js";
import type { Forwarder } from "./forwarder.js";

/** The longest time for a control request. It is Playwright's default for a navigation. */
const TIMEOUT_MS = 30_000;
/** A body is read only up to this size, which is enough for the table of blocks and for the user's rule. */
const MAX_READ_BYTES = 32 * MAX_BODY_BYTES;

/** Sends a control request through the exit of this user name. */
export async function sendFromNode(
  forwarder: Forwarder,
  control: ControlRequest,
  user: string,
  checksCertificate: boolean,
): Promise<Reply<null>> {
  const { url, method } = control;
  const { protocol, host, hostname, port, pathname } = new URL(url);
  const headers = { host, accept: "text/html,*/*", ...control.headers, "accept-encoding": "identity" };
  let options: RequestOptions = { path: url, headers: { ...headers, ...forwarder.authorization(user) }, agent: false };
  if (protocol === "https:") {
    const socket = await forwarder.tunnel(user, `${hostname}:${port || 443}`, TIMEOUT_MS);
    const name = hostname.replace(/^\[|\]$/g, "");
    const tls = { socket, host: name, servername: isIP(name) ? "" : name, rejectUnauthorized: checksCertificate };
    options = { path: pathname, headers, createConnection: () => connect(tls) };
  }
  const sent = request(forwarder.origin, { ...options, method, signal: AbortSignal.timeout(TIMEOUT_MS) });
  try {
    // An error after the headers shows when the body is read.
    sent.on("error", () => {}).end();
    const [response] = (await once(sent, "response")) as [IncomingMessage];
    const body = await readBeginning(response);
    return { url, status: response.statusCode ?? 0, headers: response.headers, body, value: null };
  } finally {
    sent.destroy();
  }
}

async function readBeginning(response: IncomingMessage): Promise<Buffer> {
  const chunks: Buffer[] = [];
  let bytes = 0;
  for await (const chunk of response) {
    chunks.push(chunk);
    bytes += chunk.length;
    if (bytes > MAX_READ_BYTES) break;
  }
  return Buffer.concat(chunks);
}
