// Finds out on loopback whether an HTTP client of Crawlee uses the proxy that it is given.
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { check } from "./options.js";

const TIMEOUT_MS = 30_000;
/** This is 127.0.0.1, spelled so that it matches no entry of `NO_PROXY`. */
const TARGET_HOST = "[::ffff:127.0.0.1]";

/** Sends a request for `url` with the client that is being tested, and tells it to use `proxyUrl`. */
type Send = (url: string, proxyUrl: string, signal: AbortSignal) => Promise<unknown>;

/**
 * Returns a function that fails unless the client sends requests with one of these protocols through the proxy that
 * it is given. Clients that ignore a proxy raise no error, so each protocol is tried once on loopback.
 */
export function proxyCheck(client: object, send: Send): (...protocols: string[]) => Promise<void> {
  const results = new Map<string, Promise<boolean>>();
  return async (...protocols) => {
    for (const protocol of protocols) {
      // Other protocols need no test, because they are refused before anything is sent.
      if (!/^https?:$/.test(protocol)) return;
      if (!results.has(protocol)) results.set(protocol, usesProxy(protocol, send));
      if (await results.get(protocol)) return;
    }
    check(
      false,
      `Crawlee's HTTP client (${client.constructor?.name}) ignores proxies for ${protocols.join(" and ")} URLs, so ` +
        "sites would see this machine's address. With Crawlee 4, install @crawlee/impit-client. " +
        "An httpClient of your own must use the option proxyUrl",
    );
  };
}

/**
 * Sends one request, and returns whether the client has used the proxy. One local server is both the proxy and the
 * site. It recognises a proxy request by the method CONNECT, or by a whole URL in place of the path.
 */
async function usesProxy(protocol: string, send: Send): Promise<boolean> {
  const server = createServer();
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  const end = new AbortController();
  const timer = setTimeout(() => end.abort(), TIMEOUT_MS);
  return new Promise<boolean>((resolve) => {
    server.on("connect", (_, socket) => {
      resolve(true);
      socket.destroy();
    });
    server.on("request", ({ url }) => resolve(!url?.startsWith("/")));
    const fail = () => resolve(false);
    end.signal.addEventListener("abort", fail);
    send(`${protocol}//${TARGET_HOST}:${port}/`, `http://-:x@127.0.0.1:${port}`, end.signal).then(fail, fail);
  }).finally(() => {
    clearTimeout(timer);
    end.abort();
    server.close();
    server.closeAllConnections();
  });
}
