/** Checks the arguments of the client's constructor. */

import { createSecureContext } from "node:tls";
import { check, checkOptions, isArray, timeout } from "./convert";
import type { ClientOptions, NearCacheOptions, TlsOptions } from "./types";

const ENDPOINT = /^(?:(https?):\/\/)?((?:\[[\da-f:.]+\]|[\w.-]+):(\d{1,5}))\/?$/i;

export type Settings = ReturnType<typeof settings>;

export function settings(endpoints: string | readonly string[], options: ClientOptions) {
  checkOptions(options);
  const list: readonly string[] = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
  check(isArray(list) && list.length > 0, "endpoints", "a list of host:port addresses", endpoints);
  const parsed = list.map((endpoint) => {
    const [, scheme, address, port] = ENDPOINT.exec(String(endpoint).trim()) ?? [];
    const isValid = address !== undefined && Number(port) > 0 && Number(port) < 65536;
    check(isValid, "an endpoint", "host:port, http://host:port or https://host:port", endpoint);
    return { scheme: scheme?.toLowerCase(), address };
  });
  // One setting covers all connections, so that a discovered member never gets the token in clear text by accident.
  const tls = options.tls ?? parsed.every(({ scheme }) => scheme === "https");
  if (parsed.some(({ scheme }) => scheme === (tls ? "http" : "https"))) {
    throw new TypeError("the endpoints' schemes contradict each other or `tls`: use TLS for all or for none");
  }

  const [region, zone, token] = [options.region, options.zone, options.token?.trim()].map((it) => it || undefined);
  if (zone && !region) throw new TypeError(`zone "${zone}" needs a region: pass \`region\` too`);
  if (region && options.discover === false) throw new TypeError("`region` needs discovery: remove `discover: false`");
  if (token && !/^[ -~]+$/.test(token)) throw new TypeError("the token has a character that HTTP headers do not allow");

  const identity = typeof tls === "object" ? tls : {};
  return {
    endpoints: parsed.map(({ address }) => address),
    security: { tls: tls ? secureContext(identity) : undefined, serverName: identity.serverName || undefined, token },
    /** The TLS settings in a form that can be passed to a worker. */
    pem: tls
      ? { ca: identity.ca?.toString(), cert: identity.cert?.toString(), key: identity.key?.toString() }
      : undefined,
    discover: options.discover ?? region !== undefined,
    region,
    zone,
    timeoutMs: timeout(options.timeoutMs ?? 5000),
    nearCache: nearCache(options.nearCache ?? false),
    onWarning: options.onWarning,
  };
}

function nearCache(option: boolean | NearCacheOptions) {
  check(typeof option === "boolean" || typeof option === "object", "nearCache", "a boolean or an object", option);
  if (!option) return undefined;
  const { maxBytes = 64 << 20, maxStalenessMs = 2000 } = option === true ? {} : option;
  check(Number.isSafeInteger(maxBytes) && maxBytes > 0, "nearCache.maxBytes", "a positive integer", maxBytes);
  return { maxBytes, maxStalenessMs: timeout(maxStalenessMs, "nearCache.maxStalenessMs") };
}

function secureContext({ ca, cert, key }: TlsOptions) {
  if (!cert !== !key) throw new TypeError("pass both `tls.cert` and `tls.key`, or neither");
  for (const [name, pem] of Object.entries({ ca, cert, key })) {
    if (pem?.includes("-----BEGIN") === false) throw new TypeError(`tls.${name} must be a PEM file's contents`);
  }
  return createSecureContext({ ca, cert, key });
}
