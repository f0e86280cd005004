/**
 * Chooses the node for each attempt. The order is fixed: the members in the client's zone, those in its region, the
 * endpoints, and the other members. A call skips failed nodes and probes them, so later calls return to them.
 */

import { performance } from "node:perf_hooks";
import { sleep } from "../abort";
import type { HoldfastError } from "../errors";
import type { Calls } from "./calls";
import type { Security } from "./channel";
import type { Connection } from "./connection";
import { Node, type Need, type Observer } from "./node";

const POLL_MS = 50;

export interface Target {
  node: Node;
  connection: Connection;
}

export class Cluster implements Observer {
  #nodes: Node[] = [];
  /** Former members whose calls may still be running. */
  #removed: Node[] = [];
  readonly #waiting = new Set<() => void>();

  constructor(
    readonly endpoints: readonly string[],
    readonly security: Security,
    private readonly calls: Calls,
  ) {
    this.setMembers([], []);
  }

  get addresses(): string[] {
    return this.#nodes.map((node) => node.address);
  }

  /** The connection error of the first node that has one. */
  get error(): HoldfastError | undefined {
    return this.#nodes.find((node) => node.error)?.error;
  }

  setMembers(near: string[], far: string[]): void {
    const known = new Map(this.#nodes.map((node) => [node.address, node]));
    const addresses = new Set([...near, ...this.endpoints, ...far]);
    const removed = this.#nodes.filter((node) => !addresses.has(node.address));
    for (const node of removed) node.connections.forEach((connection) => connection.retire());
    this.#removed = [...this.#removed, ...removed].filter((node) => node.connections.length);
    this.#nodes = [...addresses].map((address) => known.get(address) ?? new Node(address, this.security, this));
  }

  /**
   * Returns the best untried node that responds, or whether there is one to wait for. A node whose health is unknown
   * gets a head start from `startedAt`, and then races the nodes after it.
   */
  find(
    need: Need,
    tried: ReadonlySet<Node>,
    startedAt: number,
    now: number,
    headStartMs: number,
  ): Target | "probing" | "failed" {
    let isProbing = false;
    for (const node of this.#ranked(need, now)) {
      if (tried.has(node)) continue;
      const connection = node.ready;
      if (connection) return { node, connection };
      const probedAt = node.probe();
      if (node.error) continue;
      isProbing = true;
      if (now < Math.min(startedAt, probedAt) + headStartMs) break;
    }
    return isProbing ? "probing" : "failed";
  }

  /** Waits until `find` has a node. Returns undefined if all of them have failed. */
  async pick(
    need: Need,
    tried: ReadonlySet<Node>,
    headStartMs: number,
    signal: AbortSignal,
  ): Promise<Target | undefined> {
    const startedAt = performance.now();
    for (;;) {
      signal.throwIfAborted();
      const found = this.find(need, tried, startedAt, performance.now(), headStartMs);
      if (found !== "probing") return found === "failed" ? undefined : found;
      let wake = () => {};
      const changed = new Promise<void>((resolve) => this.#waiting.add((wake = resolve)));
      await sleep(POLL_MS, signal, changed).finally(() => this.#waiting.delete(wake));
    }
  }

  isBusy(): boolean {
    return this.calls.size > 0;
  }

  changed(fellSilent: boolean): void {
    // Nodes often fail together, and an idle connection does not notice.
    for (const connection of fellSilent ? this.#nodes.flatMap((node) => node.connections) : []) {
      if (connection.state === "up") connection.state = "unproven";
    }
    this.#waiting.forEach((wake) => wake());
  }

  close(): void {
    for (const node of [...this.#nodes, ...this.#removed]) node.connections.forEach((connection) => connection.close());
  }

  #ranked(need: Need, now: number): Node[] {
    if (!this.#nodes.some((node) => node.isAvoided(need, now))) return this.#nodes;
    const avoided = this.#nodes.filter((node) => node.isAvoided(need, now));
    for (const node of avoided) if (!node.isServing) node.probe();
    return [...this.#nodes.filter((node) => !avoided.includes(node)), ...avoided];
  }
}
