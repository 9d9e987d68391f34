// The proxy on loopback through which a browser context of Crawlee reaches the forwarder.
import { EventEmitter, once } from "node:events";
import { createServer, request } from "node:http";
import type { AddressInfo, Socket } from "node:net";
import { pipeline } from "node:stream";
import type { Forwarder } from "./forwarder.js";

/** How a page reaches its site. `exit` identifies the address to which a turn leads, and `host` is the turn's target. */
export interface Route {
  user: string;
  exit?: string;
  host?: string;
}

export type Relay = Awaited<ReturnType<typeof openRelay>>;

/**
 * Starts a proxy on loopback that adds a user name, and passes everything on to the forwarder. The user name selects
 * the exit. Crawlee opens a page before that is known, and a browser cannot change the user name of an open page.
 *
 * The pages of a context share their connections, so they can use only one exit at a time.
 */
export async function openRelay(forwarder: Forwarder) {
  /** The pages that may be using connections. A page that waits for a turn is not among them. */
  const routes = new Map<object, Route>();
  const changes = new EventEmitter();
  /** The exit of the open connections. Before the first turn, it is unknown. */
  let presentExit: string | undefined;
  /** Resolves when all pages that wait in `enter` have entered. */
  let line: Promise<unknown> = Promise.resolve();

  /**
   * A host that is no page's own, such as a CDN, goes through the lease of the latest turn. Without any page, the request
   * is one of the browser itself, which gets no user name, so that it takes no lease.
   */
  function userFor(url: string): string | undefined {
    const host = URL.canParse(url) ? new URL(url).hostname : "";
    const all = [...routes.values()];
    return (all.findLast((it) => it.host === host) ?? all.findLast((it) => it.exit) ?? all.at(-1))?.user;
  }

  const sockets = new Set<Socket>();
  const disconnect = () => {
    for (const socket of sockets) socket.destroy();
  };
  // A failed pipeline closes its sockets, which is how the browser learns of the error.
  const ignore = () => {};
  const server = createServer((incoming, outgoing) => {
    const user = userFor(incoming.url ?? "");
    if (!user) return void outgoing.destroy();
    const headers = [...incoming.rawHeaders, ...Object.entries(forwarder.authorization(user)).flat()];
    const sent = request(forwarder.origin, { method: incoming.method, path: incoming.url, headers, agent: false });
    sent.on("response", (response) => {
      // Node.js refuses to send a status below 100.
      outgoing.writeHead(Math.max(response.statusCode ?? 0, 100), response.rawHeaders);
      pipeline(response, outgoing, ignore);
    });
    outgoing.on("close", () => sent.destroy());
    incoming.pipe(sent).on("error", () => outgoing.destroy());
  });
  server.on("connection", (socket) => {
    socket.on("error", ignore);
    socket.on("close", () => sockets.delete(socket));
    sockets.add(socket);
  });
  server.on("connect", async ({ url = "" }, socket) => {
    const user = userFor(`https://${url}`);
    const tunnel = user ? await forwarder.tunnel(user, url).catch(ignore) : undefined;
    if (socket.destroyed) return tunnel?.destroy();
    if (!tunnel) return socket.end("HTTP/1.1 503 No Tunnel\r\n\r\n");
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    return pipeline(socket, tunnel, socket, ignore);
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    /** Lets a page use its turn, as soon as no earlier page uses another exit. */
    async enter(page: object, route: Route, signal?: AbortSignal): Promise<void> {
      const isInTheWay = ({ exit }: Route) => exit && exit !== route.exit;
      const entering = line.then(async () => {
        while ([...routes.values()].some(isInTheWay)) await once(changes, "leave", { signal });
        signal?.throwIfAborted();
        if (presentExit && presentExit !== route.exit) disconnect();
        presentExit = route.exit;
        routes.set(page, route);
      });
      line = entering.catch(ignore);
      await entering;
    },
    /** Lets a page use this user name, unless it has a turn. */
    admit(page: object, user: string): void {
      if (!routes.has(page)) routes.set(page, { user });
    },
    /** Ends a page's use. The last page closes the connections, because they would keep their leases from others. */
    leave(page: object): void {
      routes.delete(page);
      if (routes.size === 0) disconnect();
      changes.emit("leave");
    },
    close(): void {
      server.close();
      disconnect();
    },
  };
}
