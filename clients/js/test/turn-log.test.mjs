// Tests what the loop in turns.ts tells the log, with a stand-in for the forwarder that gives a list of answers.

import assert from "node:assert/strict";
import { test } from "node:test";
import { crawlLog, setLog } from "../dist/crawl-log.js";
import { Turns } from "../dist/turns.js";

const COOKIE = { cookie: "sid=1" };
const turnAt = (proxy, action = "Fetch") => ({ action, id: "id", user: proxy, exit: proxy, exitIP: null, proxy });
let hosts = 0;

/** Starts a crawl of a new host. Its `load` takes the forwarder's answers for one page, and the site's status. */
function start(options = {}) {
  const host = `shop-${hosts++}.example`;
  const lines = [];
  setLog((line) => line.includes(host) && lines.push(line));
  let answers = [];
  const hasSession = Boolean(options.session);
  const forwarder = { hasSession, hasNamedSession: hasSession, turn: async () => answers.shift() ?? {} };
  const turns = new Turns(options, forwarder);
  const load = (method, headers, given, status = 200) => {
    answers = given;
    const send = async ({ url }) => ({ url, status, headers: {}, body: "" });
    const sendControl = () => Promise.reject(new Error("the connection was closed"));
    return turns.load({ url: `https://${host}/page`, method, headers }, { send, sendControl });
  };
  return { load, lines };
}

/** Each request is a method, with "+" if it has a cookie, then its exit, and perhaps a status. */
const CRAWLS = [
  ["a login", {}, "POST a, GET+ a, GET+ b, GET+ b", 1],
  ["a login that is refused at once", {}, "POST a, GET+ a 403, GET+ b 403, GET+ c 403, GET+ d", 1],
  ["a login that moves twice", {}, "POST a, GET+ a, GET+ b, POST+ b, GET+ c", 2],
  ["a session with a cookie", { session: "ann" }, "GET+ a, GET+ b", 1],
  ["a session without a cookie", { session: "ann" }, "GET a, GET b", 0],
  ["a session that looks for its first exit", { session: "ann" }, "GET+ a 403, GET+ b", 0],
  ["a visitor", {}, "GET a, GET+ a, GET+ b", 0],
  ["a visitor who logs in later", {}, "GET+ a, POST+ b, GET+ c, GET+ b, GET+ b", 0],
  ["a crawl that rotates", { rotate: true }, "POST a, GET+ a, GET+ b", 0],
];

for (const [name, options, requests, warnings] of CRAWLS) {
  test(`${name} gets ${warnings} warnings of a moved login`, async () => {
    const { load, lines } = start(options);
    for (const request of requests.split(", ")) {
      const [method, exit, status = 200] = request.split(" ");
      const headers = method.endsWith("+") ? COOKIE : {};
      await load(method.replace("+", ""), headers, [turnAt(exit), { action: "Stop" }], Number(status));
    }
    assert.equal(lines.filter((line) => line.includes("The login has moved")).length, warnings);
  });
}

test("a refused page is not blamed on a control request that has got no response", async (context) => {
  const fail = context.mock.method(crawlLog, "fail");
  const failure = { kind: "NoResponse", answer: "no complete response came" };
  await start().load("GET", {}, [turnAt("a"), turnAt("a", "Control"), { action: "Stop", failure }], 403);
  const counted = fail.mock.calls.map(({ arguments: [, , , { answer, isLost }] }) => ({ answer, isLost }));
  assert.deepEqual(counted, [{ answer: "status 403", isLost: true }]);
});
