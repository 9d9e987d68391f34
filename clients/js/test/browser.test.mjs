import assert from "node:assert/strict";
import { test } from "node:test";
import { BrowserSession } from "../dist/index.js";

test("only a proxy on loopback is taken for the forwarder", () => {
  for (const [variable, ...expected] of [
    ["http://127.0.0.1:3129", "http://127.0.0.1:3128", "session=a", "x"],
    ["http://proxy.example.com:8080", "http://127.0.0.1:3128", "session=a", "x"],
    ["http://pool=us,session=b:secret@localhost:4000", "http://localhost:4000", "pool=us,session=a", "secret"],
  ]) {
    process.env.HTTPS_PROXY = variable;
    assert.deepEqual(Object.values(new BrowserSession({ session: "a" }).proxy), expected);
  }
});
