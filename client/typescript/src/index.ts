/// <reference types="node" preserve="true" />

export { Client } from "./client";
export { HoldfastError } from "./errors";
export { found, notFound, type LoadResult } from "./load/result";
export { v1 } from "./schema";
export type { Session } from "./session";
export type * from "./types";
