/**
 * Tells a silent node from a slow one, on one socket.
 *
 * While calls are in flight and no bytes arrive, the watchdog sends a health check. If that gets no response either,
 * the socket is silent: it takes no new calls, but those in flight keep running. gRPC's keepalive would close it
 * instead, and with it a large transfer that has delayed the ping.
 */

import { performance } from "node:perf_hooks";
import type { Transfer } from "./request";

/** The watchdog counts ticks and not time, so that a blocked event loop does not look like a silent node. */
const TICK_MS = 100;
/** The ticks without a byte before a health check, with calls in flight and with only background transfers. */
const CHECK_TICKS = 2;
const BACKGROUND_CHECK_TICKS = 15;
/** The further ticks without a byte after which the socket is silent, and after which it is closed if unused. */
const SILENT_TICKS = 10;
const CLOSE_TICKS = 50;
/** A health check waits behind the requests before it, whose progress is invisible. They get 1 Mbit/s. */
const UPLOAD_BYTES_PER_MS = 125;
/** The share of their remaining time after which such requests are no excuse, so that another node can take over. */
const UPLOAD_SHARE_MAX = 0.8;

export interface Watched {
  /** Changes whenever bytes arrive. */
  readonly bytesRead: number;
  readonly transfers: Transfer[];
  /** Sends a health check, which may be delayed by `excusedMs`. `Watchdog.checked` must follow its end. */
  sendCheck(excusedMs: number): void;
}

export interface SilenceObserver {
  /** Whether a call may be waiting for a slow connection. */
  isBusy(): boolean;
  fellSilent(): void;
  /** Gives up on a silent socket. */
  retire(): void;
}

export class Watchdog {
  isSilent = false;
  #timer: NodeJS.Timeout | undefined;
  #bytesRead = 0;
  #quietTicks = 0;
  #check: { startedAt: number; excusedUntil: number } | undefined;
  #isStopped = false;

  constructor(
    private readonly watched: Watched,
    private readonly observer: SilenceObserver,
  ) {}

  /** Watches until no transfer is left. */
  start(): void {
    if (!this.#timer && !this.#isStopped) this.#timer = setInterval(() => this.#tick(), TICK_MS).unref();
  }

  /** Starts a health check unless one is running, and returns the time of its start. */
  check(): number {
    const now = performance.now();
    if (this.#check || this.#isStopped) return this.#check?.startedAt ?? now;
    let [bytes, deadline] = [0, now];
    for (const transfer of this.watched.transfers) {
      bytes += transfer.bytes;
      deadline = Math.max(deadline, transfer.attempt?.deadline ?? 0);
    }
    const excusedMs = Math.min(bytes / UPLOAD_BYTES_PER_MS, (deadline - now) * UPLOAD_SHARE_MAX);
    this.#check = { startedAt: now, excusedUntil: now + excusedMs };
    this.#quietTicks = 0;
    this.start();
    this.watched.sendCheck(excusedMs);
    return now;
  }

  checked(): void {
    this.#check = undefined;
    this.isSilent = false;
  }

  stop(): void {
    this.#isStopped = true;
    clearInterval(this.#timer);
  }

  #tick(): void {
    const { bytesRead, transfers } = this.watched;
    this.#quietTicks = bytesRead === this.#bytesRead ? this.#quietTicks + 1 : 0;
    this.#bytesRead = bytesRead;
    if (this.#check) {
      if (this.#quietTicks < SILENT_TICKS || performance.now() < this.#check.excusedUntil) return;
      this.isSilent = true;
      this.observer.fellSilent();
      for (const { attempt } of transfers) attempt?.fellSilent();
      const isUnused = !this.watched.transfers.some(({ attempt }) => attempt);
      if (isUnused && (this.#quietTicks >= CLOSE_TICKS || !this.observer.isBusy())) this.observer.retire();
    } else if (transfers.length === 0) {
      clearInterval(this.#timer);
      this.#timer = undefined;
      this.#quietTicks = 0;
    } else if (this.#quietTicks >= CHECK_TICKS) {
      if (this.#quietTicks >= BACKGROUND_CHECK_TICKS || transfers.some((each) => !each.isBackground)) this.check();
    }
  }
}
