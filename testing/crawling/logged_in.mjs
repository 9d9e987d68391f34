// The program of logged_in.py for `fetch`: node logged_in.mjs ARGUMENTS_AS_JSON
import { leaseFetch } from "crawl-leases/fetch";

const [url, pool, headers, options] = JSON.parse(process.argv[2]);
const fetch = leaseFetch({ ...options, pool, tls: { rejectUnauthorized: false } });

let link = "/login";
while (link) {
  const response = await fetch(url + link, { headers });
  const [cookie] = response.headers.getSetCookie();
  if (cookie) headers.cookie = cookie.split(";")[0];
  const text = await response.text();
  console.log(text.split(" ")[0]);
  link = /\/\S+/.exec(text)?.[0];
}
