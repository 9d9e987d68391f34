// Leaves a banned exit of a pool with a login for each lease, and catches a bad URL in both ways.
import assert from "node:assert/strict";
import { LeaseError } from "crawl-leases";
import { leaseFetch } from "crawl-leases/fetch";

const fetch = leaseFetch({ pool: "eu", tls: { rejectUnauthorized: false } });
assert.match(await (await fetch(process.env.BANNING_HTTPS_SITE)).text(), /^Hello/);

await assert.rejects(fetch("http://bad!host/"), (error) => error instanceof TypeError && error instanceof LeaseError);
