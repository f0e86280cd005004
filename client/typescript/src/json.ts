/** JSON values. Errors name the key and leave the value out, because it may be confidential. */

import { bytes } from "./convert";
import type { Bytes, ValueOptions } from "./types";

const utf8 = new TextDecoder("utf-8", { fatal: true });

export function serialize(key: Bytes, value: unknown): Buffer {
  try {
    const text = JSON.stringify(value) as string | undefined;
    if (text === undefined) throw new TypeError(`its type is ${typeof value}`);
    return Buffer.from(text);
  } catch (cause) {
    const reason = cause instanceof Error ? cause.message : String(cause);
    throw new TypeError(`the value for ${quote(key)} cannot be serialized as JSON: ${reason}`, { cause });
  }
}

export function parse<T>(key: Bytes, value: Buffer): T {
  try {
    return JSON.parse(utf8.decode(value)) as T;
  } catch {
    throw new SyntaxError(
      `the ${value.length} bytes of ${quote(key)} are not JSON: read them with get, or delete the key`,
    );
  }
}

export function withContentType<T extends ValueOptions>(options: T): T {
  return { ...options, contentType: options.contentType ?? "application/json" };
}

function quote(key: Bytes): string {
  return `key ${JSON.stringify(bytes("key", key).toString())}`;
}
