// The proxy on loopback through which a page of Crawlee's browser reaches the forwarder.
import { once } from "node:events";
import { createServer, request } from "node:http";
import type { AddressInfo, Socket } from "node:net";
import { pipeline } from "node:stream";
import type { Forwarder } from "./forwarder.js";

/**
 * The time after which the forwarder forgets a turn. The turn's lease may then end, and with it the turn's user name.
 */
const TURN_MS = 120_000;

export type Relay = Awaited<ReturnType<typeof openRelay>>;

/**
 * Starts a proxy on loopback that adds a user name, and passes everything on to the forwarder. The user name selects
 * the exit. Crawlee opens a page before that is known, and a browser cannot change the user name of an open page.
 */
export async function openRelay(forwarder: Forwarder) {
  let turn = { user: forwarder.user, endsAt: Infinity };
  const presentUser = () => (performance.now() < turn.endsAt ? turn.user : forwarder.user);
  const sockets = new Set<Socket>();
  // A failed pipeline closes its sockets, which is how the browser learns of the error.
  const ignore = () => {};
  const server = createServer((incoming, outgoing) => {
    const headers = [...incoming.rawHeaders, ...Object.entries(forwarder.authorization(presentUser())).flat()];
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
    const tunnel = await forwarder.tunnel(presentUser(), url).catch(ignore);
    if (socket.destroyed) return tunnel?.destroy();
    if (!tunnel) return socket.end("HTTP/1.1 503 No Tunnel\r\n\r\n");
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    return pipeline(socket, tunnel, socket, ignore);
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    /** Switches to the user name of a turn, and closes the connections of the previous one. */
    use(next: string): void {
      if (next !== turn.user) for (const socket of sockets) socket.destroy();
      turn = { user: next, endsAt: performance.now() + TURN_MS };
    },
    close(): void {
      server.close();
      for (const socket of sockets) socket.destroy();
    },
  };
}
