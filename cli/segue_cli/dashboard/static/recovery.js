// Open the dashboard's new link after `segue up` has restarted. cli/segue_cli/dashboard/recovery.py has the protocol.

import { call, sleep } from "./common.js";

const POLL_MS = 2000;
const TIMEOUT_MS = 5000;

/** Poll the recovery port until it names another link, and open that. `segue dashboard` has no such port. */
export async function followRestarts() {
  let recovery; // Never store this: the next script at this address may be another user's.
  while (recovery === undefined) {
    recovery = await call("recovery")
      .then((response) => response.json())
      .catch(() => sleep(POLL_MS));
  }
  if (recovery === null) return;

  while (true) {
    await sleep(POLL_MS);
    if (document.hidden) continue;
    const link = await currentLink(recovery).catch(() => null);
    if (link && link.hash !== location.hash) location.replace(link);
  }
}

/** Return the running dashboard's link, or null if another program has answered. */
async function currentLink({ url, key }) {
  const challenge = crypto.randomUUID();
  const response = await fetch(`${url}?challenge=${challenge}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const { port, nonce, proof } = await response.json();
  if (!Number.isInteger(port) || proof !== (await sign(key, `proof ${port} ${nonce} ${challenge}`))) return null;
  return new URL(`http://127.0.0.1:${port}/#${await sign(key, `token ${nonce}`)}`);
}

/** Return the first 16 bytes of the HMAC, in hex. */
async function sign(key, text) {
  const encode = (value) => new TextEncoder().encode(value);
  const imported = await crypto.subtle.importKey("raw", encode(key), { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  const signature = new Uint8Array(await crypto.subtle.sign("HMAC", imported, encode(text)), 0, 16);
  return Array.from(signature, (byte) => byte.toString(16).padStart(2, "0")).join("");
}
