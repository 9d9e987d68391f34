// Tests which proxy a browser session takes from the variable HTTPS_PROXY.

import assert from "node:assert/strict";
import { test } from "node:test";
import { BrowserSession } from "../dist/index.js";

test("only a proxy on loopback is taken for the forwarder", () => {
  const byDefault = { server: "http://127.0.0.1:3128", username: "session=a", password: "x" };
  // Each row has the value of HTTPS_PROXY, and the proxy that the session must use.
  for (const [variable, expected] of [
    // On the sidecar's port without authentication, a browser would not send its user name.
    ["http://127.0.0.1:3129", byDefault],
    ["http://proxy.example.com:8080", byDefault],
    [
      "http://pool=us,session=b:secret@localhost:4000",
      { server: "http://localhost:4000", username: "pool=us,session=a", password: "secret" },
    ],
  ]) {
    process.env.HTTPS_PROXY = variable;
    assert.deepEqual(new BrowserSession({ session: "a" }).proxy, expected);
  }
});
