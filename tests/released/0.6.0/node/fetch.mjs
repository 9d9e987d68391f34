// Selects proxies by label, sends a Request, follows a one-time link, and gives its pages a deadline.
import assert from "node:assert/strict";
import { leaseFetch } from "crawl-leases/fetch";

const { env } = process;
const fetch = leaseFetch({ selector: { "crawl.example.com/pool": "six" }, tls: { rejectUnauthorized: false } });

const response = await fetch(`${env.LINK_HTTPS_SITE}link/fetch`);
const copy = response.clone();
assert.match(await response.text(), /^Hello/);
assert.match(await copy.text(), /^Hello/);
assert.equal(copy.url, `${env.LINK_HTTPS_SITE}file/fetch`);

const upload = new Request(`${env.UPLOAD_HTTPS_SITE}file`, { method: "POST", body: "all my prices" });
assert.equal(await (await fetch(upload)).text(), "all my prices");
assert.match(await (await fetch(env.YANDEX_HTTPS_SITE)).text(), /^Hello/);

const nowhere = leaseFetch({ selector: { geo: "nowhere" }, wait: 1 });
await assert.rejects(nowhere(env.YANDEX_HTTPS_SITE), { name: "LeaseError" });

const hurried = leaseFetch({ deadline: 8 });
assert.equal((await hurried(env.LOCKED_SITE)).status, 429);
await assert.rejects(hurried(env.SILENT_SITE), { name: "TimeoutError" });
