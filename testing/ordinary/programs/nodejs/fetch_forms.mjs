// Logs in, submits forms, and uploads a file in several ways.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { createReadStream, openAsBlob, writeFileSync } from "node:fs";
import { newFetch, print, site } from "./client.mjs";

const fetch = await newFetch();
const body = new URLSearchParams({ user: "ann" });
const login = await fetch(`${site}/login`, { method: "POST", body, redirect: "manual" });
const cookie = login.headers
  .getSetCookie()
  .map((line) => line.split(";")[0])
  .join("; ");
print(login.status, await (await fetch(`${site}/account`, { headers: { cookie } })).text());

writeFileSync("prices.csv", "tea,7\n");
const form = new FormData();
form.set("title", "Größen");
form.set("file", await openAsBlob("prices.csv"), "prices.csv");
const requests = {
  repeated: [`${site}/moved/307`, { method: "POST", body }],
  multipart: [`${site}/echo`, { method: "POST", body: form }],
  form: [`${site}/moved/302`, { method: "POST", body }],
  stream: [`${site}/echo`, { method: "PUT", body: createReadStream("prices.csv"), duplex: "half" }],
  referrer: [`${site}/moved/301`, { referrer: `${site}/start` }],
  request: [new Request(`${site}/echo`, { method: "DELETE", cache: "no-store", headers: { Authorization: "key" } })],
};
for (const [name, parameters] of Object.entries(requests)) print(name, await (await fetch(...parameters)).json());
print(await (await fetch(`${site}/header-order`, { headers: { "X-Shop": "1", "X-Basket": "2" } })).json());
