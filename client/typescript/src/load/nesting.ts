/** Tells a call which loaders it runs within, on any client. */

import { AsyncLocalStorage } from "node:async_hooks";

/** Timers and sockets that a loader creates keep its scope alive, so a scope refers to no call. */
export interface LoaderScope {
  /** The key, as in `Caller.name`. */
  readonly name: string;
  readonly endpoints: readonly string[];
  readonly isForeground: boolean;
  isRunning: boolean;
  /** Whether a call within the loader has returned a stale result. */
  usedStale: boolean;
}

const storage = new AsyncLocalStorage<readonly LoaderScope[]>();

export function enclosingLoaders(): readonly LoaderScope[] {
  return storage.getStore()?.filter((scope) => scope.isRunning) ?? [];
}

/** Runs a loader in `scope`, which ends when the loader does. */
export async function runInScope<T>(scope: LoaderScope, loader: () => Promise<T>): Promise<T> {
  try {
    return await storage.run([...enclosingLoaders(), scope], loader);
  } finally {
    scope.isRunning = false;
  }
}
