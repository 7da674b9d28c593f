// @ts-ignore Express's types are optional. Without them, this type is `any`.
import type { Request as DefaultRequest } from "express";

/** Who or what is limited, in 1 to 1,024 bytes. */
export type Key = string | number | bigint;

/** The outcome of a check or peek that gets no decision in time. */
export type OnUnavailable = "throw" | "allow" | "deny";

export interface ClientOptions {
  /** One gateway, or several to fail over between, as an array or separated by commas. The default is `http://127.0.0.1:8080`. */
  url?: string | readonly string[] | undefined;
  /** A bearer token, or a function that returns the current one. */
  token?: string | (() => string | Promise<string>) | undefined;
  /** How long a check or peek may take, with all retries. The default is 3,500, or 1,500 if no policy can fail closed. Other calls get at least 5,000. */
  timeoutMs?: number | undefined;
  /**
   * A policy that is known to fail open is allowed in any outage, unless it is listed here with another choice. Other policies have
   * "throw" by default. A choice by policy applies only if no gateway answers. The strictest choice of a check wins.
   */
  onUnavailable?: "throw" | "deny" | Readonly<Record<string, OnUnavailable>> | undefined;
  /** Gets the result of each call that asks for a decision. Its exceptions are logged, and it is not awaited. */
  onDecision?: ((event: DecisionEvent) => unknown) | undefined;
  /** Set it behind a proxy that resends requests. Every request ID then counts as a `retry`. */
  proxyRetries?: boolean | undefined;
  /** Whether the denials of generated request IDs are stored, so that a late copy is not charged. The default is true. */
  keepDenials?: boolean | undefined;
  /**
   * The most calls in flight. Others queue, and do not time out while those get answers. The default is 128, plus up to 4,096
   * that wait for a shard that is down.
   */
  maxConnections?: number | undefined;
  /** Whether the calls of one turn of the event loop share a request, if the gateway offers that. The default is true. */
  batch?: boolean | undefined;
  /** Whether requests use `node:http` even if no tracer is found, for example for a `PerformanceObserver`. The default is false. */
  nodeHttp?: boolean | undefined;
}

/** The result of a call. It has either `decision` or `error`. */
export interface DecisionEvent {
  /** The method, without its suffix `All`. Middleware and stores call "check". Later releases may add others. */
  call: "check" | "peek" | "acquire" | "reserve" | "takePermit";
  /** The policy of each limit of the call. A fallback's decision may list no limits. */
  policies: string[];
  decision?: Decision;
  error?: QuorateError;
}

export interface CallOptions {
  /** Replaces the client's timeout. */
  timeoutMs?: number | undefined;
  /**
   * Cancels the call, which then rejects with the signal's reason. It may still be charged, but a reservation, a permit or a wait
   * without your request ID is given back. A started settlement or refund completes.
   */
  signal?: AbortSignal | undefined;
}

export interface KeyedOptions extends CallOptions {
  /**
   * Makes the call safe to repeat: a repeat for the key of the first limit gets the first grant. It has 1 to 255 bytes.
   * Every call gets a random one, except a plain check of policies that are not billed.
   */
  requestId?: string | undefined;
  /** How long the answer to `requestId` is kept, from 10 seconds to 24 hours. The default is 600,000. */
  requestTtlMs?: number | undefined;
  /** Whether an earlier call with `requestId` may still arrive. A denial is then kept too, and errors cover that call. */
  retry?: boolean | undefined;
  /** In place of `requestId`, makes a repeat within 10 minutes return the first answer, even a denial. */
  idempotencyKey?: string | undefined;
}

export interface Replayable {
  /** Present if this is the stored answer to an earlier call, or to an earlier attempt of this one. */
  replayed?: true;
}

export interface Amounts {
  /** The units to charge. The default is 1. */
  cost?: number | undefined;
  /** The key's limit, under a policy with `caller_limit = true`. */
  limit?: number | undefined;
  /** The length of the window that this call may start, under a policy with `caller_window = true`. */
  windowMs?: number | undefined;
  /** A floor, in units or as "30%" of the limit. The cost is granted only if that much more would be. */
  leave?: number | string | undefined;
}

export interface Limit extends Amounts {
  policy: string;
  key: Key;
}

export interface ReservedLimit extends Limit {
  /** Charges the limit as a check does. The settlement needs no amount for it. */
  fixed?: boolean | undefined;
}

export interface PeekOptions extends CallOptions {
  /** Under a leaky bucket, the longest `delayMs` to accept. */
  maxDelayMs?: number | undefined;
  /** Replaces the client's choice. */
  onUnavailable?: OnUnavailable | undefined;
}

export interface CheckOptions extends PeekOptions, KeyedOptions {
  /** Asks for a `handle` for `refund`. */
  refundable?: boolean | undefined;
  /**
   * If the call ends without a grant although the cluster may make one, refunds that in the background. `"gateway"` leaves that
   * to the gateway. `true` also covers the gateway's death, by giving the check a request ID if it has none. With a
   * `requestId`, the client gives up the call either way, and the grant stays if a repeat holds it. The default is true for
   * a check of a billed policy without your ID.
   */
  refundIfLate?: boolean | "gateway" | undefined;
  /** If the grant of `requestId` has been refunded, decides and charges the call anew. */
  chargeIfRefunded?: boolean | undefined;
}

/** The used units: by policy name, as one amount for all limits that are not fixed, or in the order of the reserved limits. */
export type Actual = Readonly<Record<string, number>> | number | readonly number[];

export interface WaitOptions {
  /** Whether to keep waiting if only a settlement, a refund, a release or more credits could help in time. The default is true. */
  waitForSettlements?: boolean | undefined;
}

export interface ReserveOptions extends KeyedOptions, WaitOptions {
  /** How long the reservation can be settled. The default is 60,000. */
  ttlMs?: number | undefined;
  /** Waits up to this long, as `acquire` does. It excludes `idempotencyKey`. With a leaky bucket, it extends `ttlMs`. */
  waitMs?: number | undefined;
  /** Allows `waitMs` together with `requestId`. A repeat needs the same `waitMs`, and waits on after a stored denial. */
  waitWithId?: boolean | undefined;
}

export interface AcquireOptions extends Omit<KeyedOptions, "idempotencyKey">, WaitOptions {
  /** The longest wait. The default is 10,000. A repeat of a `requestId` needs the same one. `timeoutMs` applies to each attempt. */
  waitMs?: number | undefined;
  /** Replaces the client's choice. Unless it is "allow", the call waits for the cluster. */
  onUnavailable?: OnUnavailable | undefined;
  /** Asks for a `handle` for `refund`. A call with a `signal` and no `requestId` gets one too, to refund itself if it is canceled. */
  refundable?: boolean | undefined;
}

/** The state of a limit. Its members are absent if no limit applies. */
export interface Allowance {
  limit?: number;
  remaining?: number;
  /** The units that count. Under a window or a log, they can exceed the limit. */
  used?: number;
  /** The time until the key has fully recovered. */
  resetAfterMs?: number;
}

/** "cost" can never be granted, and "reserved" means that open reservations hold a bucket's units. Later releases may add others. */
export type DenialReason = "limit" | "floor" | "block" | "cost" | "credits" | "reserved";

export interface WithCredits {
  /** Under a policy with credits, the key's balance afterward. A debt is negative. Of several limits, it is the first balance. */
  credits?: number;
}

export interface Adjusted extends Allowance, WithCredits, Replayable {
  /** The units that a negative adjustment has given back. */
  givenBack?: number;
}

export interface Verdict extends Allowance, WithCredits {
  allowed: boolean;
  /** The cause of a denial. It is absent if this client has denied by itself. */
  reason?: DenialReason;
  /** For a denial, the wait until the same check would be allowed. It is absent if waiting alone cannot help. */
  retryAfterMs?: number;
  /** Under a leaky bucket, how long an allowed request must wait. */
  delayMs?: number;
}

export interface LimitDecision extends Verdict {
  policy: string;
  key: string;
  charged: boolean;
  shadow: boolean;
  /** If the decision has `ended`, the units that stay charged. */
  staysCharged?: number;
}

/** The result of a check. Its allowance is that of the limit with the least remaining. */
export interface Decision extends Verdict, Replayable {
  /** Whether the decision is weaker than the policy promises, as in an outage. */
  degraded: boolean;
  /** "on_unavailable" means that this client has decided, by its option or because the policies fail open. */
  decidedBy: "cluster" | "lease" | "local" | "fail_open" | "on_unavailable";
  limits: LimitDecision[];
  /** Present in a replay whose grant no longer stands as it was made. `allowed` is still true. */
  ended?: "refunded" | "settled" | "expired";
  /** For a granted reservation, permit or refundable check, the text that corrects it. */
  handle?: string;
  handleExpiresAtMs?: number;
  /** `Retry-After` and the rate limit headers, to pass on to the caller. */
  headers: Record<string, string>;
  /** For a denial, the body of a 429. It contains no key. */
  problem?: Record<string, unknown>;
  /** The ID that middleware has bound to the request's method, target and body. Store the result under it and the customer. */
  requestId?: string;
  /** The error that this client's fallback has replaced. */
  cause?: QuorateError;
}

interface GrantWithHandle extends Decision {
  allowed: true;
  /** A string. It is declared as `any` so that a plain `Decision`, as from a mock or a subclass, is assignable to this type. */
  handle?: any;
}

interface Denial extends Decision {
  allowed: false;
}

/** A decision that has a `handle` if it is `allowed`. */
export type DecisionWithHandle = GrantWithHandle | Denial;

/** A `Date`, RFC 3339 with an offset, or Unix seconds. Milliseconds are refused. Results have RFC 3339 in UTC. */
export type Instant = Date | string | number;

export interface NamedChangeOptions extends CallOptions {
  /** Names the change, so that a copy within an hour does nothing. The default is random, and covers the call's retries. */
  idempotencyKey?: string | undefined;
}

export interface UnscheduleOptions extends NamedChangeOptions {
  /** The time of the event in the billing system. A change that is older than the key's last one is ignored. */
  asOf?: Instant | undefined;
}

export interface ChangeOptions extends UnscheduleOptions {
  /** Schedules the change for an instant, or for "period-end". */
  at?: Instant | undefined;
  /** Whether the key's running calendar windows end when the change takes effect. */
  endPeriod?: boolean | undefined;
}

export interface AssignOptions extends ChangeOptions {
  /** The subscription's original billing anchor. A string without an offset is in each policy's time zone. */
  anchor?: Instant | undefined;
}

/** The whole state of a subscription. */
export interface PlanState {
  /** The plan in force, or null for none. */
  plan: string | null;
  /** The subscription's original billing anchor. Without it, the key keeps its anchor. */
  anchor?: Instant | null | undefined;
  /** Without it, no change is scheduled. */
  next?: NextPlan | null | undefined;
}

export interface NextPlan {
  /** The plan from then on, or null for none. */
  plan: string | null;
  /** If it has passed, this is the present state. Prefer an instant to "period-end", which moves if the sync is repeated later. */
  at: Instant;
  anchor?: Instant | null | undefined;
}

/** Reads a subscription from the billing system, anew on each call. */
export type ReadPlanState = () => PlanState | Promise<PlanState>;

export interface SyncOptions extends NamedChangeOptions {
  /** The result of `planRevision`. If it is out of date, the call fails with "stale_revision". Without it, a state always applies. */
  revision?: string | undefined;
  /** Returns the result, and changes nothing. */
  dryRun?: boolean | undefined;
}

/** A change that has yet to take effect. Without a `plan`, it ends the assignment. */
export interface ScheduledChange {
  at: string;
  plan?: string;
  anchor?: string;
  endPeriod: boolean;
}

export interface PlanMember {
  key: string;
  /** It can be absent only in a listing with `upcoming`. */
  plan?: string;
  anchor?: string;
  scheduled?: ScheduledChange;
}

export interface PlanChangeResult {
  /** The key's assignment before the attempt that was answered. */
  previous?: { key: string; plan: string; anchor?: string };
  /** The key's scheduled change after the call. */
  scheduled?: ScheduledChange;
  /** Whether `asOf` is older than that of the key's last change. */
  ignored: boolean;
  /** The effects that the caller may not expect. */
  warnings: Warning[];
}

export interface Warning {
  code: string;
  policy?: string;
  message: string;
}

/** The usage of one key in one window. */
export interface Usage {
  key: string;
  plan?: string;
  start: string;
  end: string;
  used: number;
  /** Under a policy with credits, the part of `used` that came from lots, or is owed. */
  fromCredits?: number;
  /** The part of `fromCredits` that no lot has paid yet. */
  owed?: number;
  /** It is absent if the key is unlimited. */
  limit?: number;
  /** Whether the total is final. */
  ended: boolean;
  /** Whether the window is over, but the policy's `final_after` is not. */
  closing: boolean;
  /** Whether the cluster was restored from a backup that may lack some of this usage. */
  incomplete: boolean;
}

export interface UsageOptions extends CallOptions {
  /** Lists the final windows in place of the running ones. */
  ended?: boolean | undefined;
  /** Lists only usage of at least this whole percentage of the limit. */
  overPercent?: number | undefined;
  plan?: string | undefined;
}

export interface UsageListing extends AsyncIterable<Usage> {
  /** The number of windows that the pages so far have left out because they are closing. */
  readonly closing: number;
}

export interface LotOptions extends CallOptions {
  /** Names the lot within its policy and key, in 1 to 256 bytes. Use the ID of its payment. */
  id: string;
}

export interface AddCreditsOptions extends LotOptions {
  /** An instant, or "period-end". By default the lot never expires. */
  expires?: Instant | undefined;
}

export interface VoidCreditsOptions extends LotOptions {
  /**
   * Takes back only this many of the lot's units, in all: the largest number received counts.
   * To void the whole lot, leave the member out: `units: undefined` is a `TypeError`.
   */
  units?: number | undefined;
}

export interface ListCreditsOptions extends CallOptions {
  /** Lists only lower balances. */
  below?: number | undefined;
  /** Lists each key's lots too. */
  lots?: boolean | undefined;
}

export interface Credited {
  /** False for a repeat, also the client's own; for an add whose ID was voided; and for a void of an expired lot. */
  changed: boolean;
  /** The units by which the attempt that was answered has raised or lowered the balance. */
  units: number;
  balance: number;
}

/** Units that were bought or given once. */
export interface CreditLot {
  id: string;
  /** The units that were added, or 0 if the ID was voided first. */
  units: number;
  left: number;
  /** The units that were lost to its expiry or voids. */
  lost: number;
  expires?: string;
  voidedAt?: string;
  /** Absent if the cluster has not stored the time. */
  addedAt?: string;
  /** The units that the key has used. */
  spent?: number;
  /** The units of its largest partial void. */
  voidUnits?: number;
}

export interface KeyBalance {
  key: string;
  /** The units that the key's live lots have left, minus its debt. */
  balance: number;
}

export interface KeyCredits extends KeyBalance {
  /** The lots whose IDs are still kept, in spending order. */
  lots: CreditLot[];
}

/** Only the numbers of the policy's algorithm apply. Those that are left out follow the key's plan or the policy. */
export interface OverrideNumbers {
  limit?: number;
  windowMs?: number;
  capacity?: number;
  /** Units per period, such as "100/s". */
  refill?: string;
  queue?: number;
  rate?: string;
  /** It excludes all numbers but the anchor. */
  unlimited?: boolean;
}

type OrUndefined<T> = { [Name in keyof T]: T[Name] | undefined };

export interface OverrideOptions extends OrUndefined<OverrideNumbers>, NamedChangeOptions {
  anchor?: Instant | undefined;
  /** The time after which the override ends. By default it stays. */
  ttlMs?: number | undefined;
  reason?: string | undefined;
}

export interface ResetOptions extends CallOptions {
  /** Takes recorded usage off the invoice too. Without it, a key that has any fails with "needs_force". */
  force?: boolean | undefined;
}

export interface KeyOverride extends OverrideNumbers {
  policy: string;
  key: string;
  /** The plan that it belongs to, or "" for none. If absent, the key's present plan. */
  plan?: string;
  anchor?: string;
  expiresAtMs?: number;
  reason?: string;
}

export interface RecentDenial {
  at: string;
  cost: number;
  limit: number;
  remaining: number;
  retryAfterMs?: number;
  /** Whether the policy was in shadow mode, and so did not deny the check. */
  shadow: boolean;
}

/** A key under one policy. It has `used` only under a window or a log. */
export interface KeyReport extends Allowance, WithCredits {
  policy: string;
  mode: "enforce" | "shadow" | "disabled";
  /** The key's plan, if that names the policy. */
  plan?: string;
  anchor?: string;
  override?: KeyOverride;
  /** If the override belongs to another plan, those of its numbers that still apply. */
  overrideInForce?: OverrideNumbers;
  /** Whether the key has usage or a block. */
  hasState: boolean;
  /** The units by which the usage exceeds the limit. */
  debt: number;
  /** The units that an unused key is short of, because a leader crashed with an open escrow. */
  forfeited?: number;
  blockedUntil?: string;
  /** The wait of a check of cost 1, if it would be denied and waiting can help. */
  retryAfterMs?: number;
  /** The reason why a check of cost 1 would be denied, if it would. */
  reason?: DenialReason;
  /** The number of denials that the nodes remember. */
  denials: number;
  /** Newest first. */
  recentDenials: RecentDenial[];
}

export interface Explanation {
  at: string;
  policies: KeyReport[];
  scheduled?: ScheduledChange;
  /** The nodes that did not answer. Their denials are missing. */
  unreachable: string[];
}

export interface EraseOptions extends NamedChangeOptions {
  /** Discards recorded totals and a balance too. Without it, a key that has any fails with "needs_force". */
  force?: boolean | undefined;
  /** Reports what `force` would remove, and changes nothing. */
  dryRun?: boolean | undefined;
}

export interface ErasedPolicy {
  policy: string;
  /** Whether the key had usage that still counted, or a block. */
  state: boolean;
  overridden: boolean;
  /** The number of recorded totals. `used` is their sum. */
  totals: number;
  used: number;
  lots: number;
  balance: number;
}

/** The data that the attempt that was answered has removed. */
export interface Erasure {
  plan?: string;
  /** Whether the key had a scheduled change. */
  scheduled: boolean;
  policies: ErasedPolicy[];
  /** The number of audit entries that lose the key's text. */
  auditEntries: number;
  /** The nodes that did not answer. Their hot keys may have the key's text for an hour. */
  unreachable: string[];
  /** Whether the token has policy patterns, so that other policies and plans may still have the key. */
  scoped: boolean;
  /** Whether the key had recorded totals or a balance. */
  needsForce: boolean;
}

/** A call has no result. A denial is not an error. */
export class QuorateError extends Error {
  constructor(code: string, message: string, details?: { mayHaveCharged?: boolean | undefined; cause?: unknown });
  /** A code of the HTTP API, "deadline", "protocol", or "queue_full". */
  readonly code: string;
  /** If this is false, the call changed nothing. */
  readonly mayHaveCharged: boolean;
  /** Whether the cluster gave no answer. Respond with 503, not 429. */
  readonly isUnavailable: boolean;
  /** 422 in an error of middleware, if the request's ID has come before with other limits or costs. */
  readonly status?: number;
  /** The same as `status`. */
  readonly statusCode?: number;
}

/** A client of the gateway's HTTP API. It retries only if that cannot bill twice. */
export class Client {
  constructor(options?: ClientOptions | string);
  /** Checks a limit, and charges it if the request is allowed. */
  check(policy: string, key: Key, options?: Amounts & CheckOptions): Promise<Decision>;
  /** Checks 1 to 16 limits together. Either all of them are charged, or none is. */
  checkAll(limits: readonly Limit[], options?: CheckOptions): Promise<Decision>;
  /** Returns the decision that `check` would return, and charges nothing. */
  peek(policy: string, key: Key, options?: Amounts & PeekOptions): Promise<Decision>;
  /**
   * Waits until the limit allows the request, and charges it. Resolves to a denial after `waitMs`, or if waiting cannot
   * help. This client's calls for the same limits and floors are served in order.
   */
  acquire(policy: string, key: Key, options?: Amounts & AcquireOptions): Promise<Decision>;
  acquireAll(limits: readonly Limit[], options?: AcquireOptions): Promise<Decision>;
  /** Charges an estimate. Pass the decision's `handle` to `settle` or `refund`. */
  reserve(policy: string, key: Key, options?: Amounts & ReserveOptions): Promise<DecisionWithHandle>;
  reserveAll(limits: readonly ReservedLimit[], options?: ReserveOptions): Promise<DecisionWithHandle>;
  /** Corrects a reservation to the units that were used. Returns how many limits changed. */
  settle(handle: string, actual: Actual, options?: CallOptions): Promise<number>;
  /** Like `settle`, and also returns the state of the limit that has the least remaining and is not fixed. */
  settleOutcome(
    handle: string,
    actual: Actual,
    options?: CallOptions,
  ): Promise<Allowance & { changed: number }>;
  /**
   * Undoes a reservation, a refundable check, or a check with a `requestId`. It takes a handle, or the very decision that this
   * client has returned. Returns the number of limits that changed, which is 0 for a denial. The decision of middleware with a
   * request ID is only given up: its grant is refunded unless another request with that ID holds it. A replay whose response
   * has already succeeded stands for the whole ID.
   */
  refund(grant: string | Decision, options?: CallOptions): Promise<number>;
  /** Keeps the charge of a middleware's decision, even if its request then fails. Call it before the response starts. */
  keepCharge(decision: Decision): void;
  /** Refunds the billed requests of middleware that have no response yet, and waits up to 5 s for its refunds. Call it before exiting. */
  close(): Promise<void>;
  /** Takes a place under a concurrency limit. It lasts for the policy's `ttl` unless it is renewed. */
  takePermit(policy: string, key: Key, options?: Amounts & KeyedOptions): Promise<DecisionWithHandle>;
  /** Returns a later handle, or undefined if the permit no longer counts. */
  renewPermit(handle: string, options?: CallOptions): Promise<string | undefined>;
  /** Returns whether the permit still counted. */
  releasePermit(handle: string, options?: CallOptions): Promise<boolean>;
  /** Records usage without checking the limit. Negative units give usage back, which needs the right to. */
  adjust(
    policy: string,
    key: Key,
    units: number,
    options?: { windowMs?: number | undefined } & KeyedOptions,
  ): Promise<Adjusted>;
  /** Denies the key's calls for `durationMs`, for all clients. Returns the time until its block ends, which it never shortens. */
  block(policy: string, key: Key, durationMs: number, options?: CallOptions): Promise<number>;
  /** Lifts a key's block, and keeps its usage. It needs the right to reset. */
  unblock(policy: string, key: Key, options?: NamedChangeOptions): Promise<{ wasBlocked: boolean }>;
  /** Clears a key's usage and block, and returns whether it had any. It needs the right to reset. */
  reset(policy: string, key: Key, options?: ResetOptions): Promise<boolean>;
  /** Like `reset`, and also returns the recorded total that was cleared, if there was one. */
  resetOutcome(policy: string, key: Key, options?: ResetOptions): Promise<{ hadState: boolean; cleared?: number }>;
  /** Reports a key under `policy`, or under each policy that knows it. It charges nothing. */
  explain(key: Key, options?: { policy?: string | undefined } & CallOptions): Promise<Explanation>;
  /** Removes all that the cluster holds under a key, within the token's policy patterns. */
  erase(key: Key, options?: EraseOptions): Promise<Erasure>;
  /** Gives a key other numbers, and replaces its whole earlier override. */
  setOverride(policy: string, key: Key, options: OverrideOptions): Promise<{ replaced: boolean; expiresAtMs?: number; warnings: Warning[] }>;
  /** Removes a key's override. The key keeps its usage. */
  removeOverride(policy: string, key: Key, options?: NamedChangeOptions): Promise<{ removed: boolean }>;
  /** Yields the overrides of one policy or of all. */
  overrides(policy?: string, options?: CallOptions): AsyncIterable<KeyOverride>;
  /** Returns an opaque text that is valid for an hour, or until the key's next sync, assignment or removal. */
  planRevision(key: Key, options?: CallOptions): Promise<string>;
  /**
   * Replaces a key's assignment and scheduled change together. Given a function, it gets the revision, calls the function and
   * syncs, and starts again while the revision is stale, up to 20 times. It then takes no `revision` or `idempotencyKey`, and the
   * timeout applies to each request.
   */
  syncPlan(key: Key, state: PlanState | ReadPlanState, options?: SyncOptions): Promise<PlanChangeResult>;
  /** Replaces a key's plan and anchor. The key keeps its usage, unless its period ends. */
  assignPlan(key: Key, plan: string, options?: AssignOptions): Promise<PlanChangeResult>;
  /** Ends a key's assignment. */
  unassignPlan(key: Key, options?: ChangeOptions): Promise<PlanChangeResult>;
  /** Removes a key's scheduled change. */
  unschedulePlan(key: Key, options?: UnscheduleOptions): Promise<PlanChangeResult>;
  /** Yields the keys of one plan or of all, and with `upcoming` those that are only scheduled to get it. */
  planMembers(plan?: string, options?: { upcoming?: boolean | undefined } & CallOptions): AsyncIterable<PlanMember>;
  /** Returns a key's ended and closing windows, oldest first, and then its running one. */
  usage(policy: string, key: Key, options?: CallOptions): Promise<Usage[]>;
  /** Yields the windows of every key. The timeout applies to each page. */
  listUsage(policy: string, options?: UsageOptions): UsageListing;
  /** Adds a lot of credits. A repeat of its ID changes nothing, and is refused if its units differ. */
  addCredits(policy: string, key: Key, units: number, options: AddCreditsOptions): Promise<Credited>;
  /** Ends a lot. If it has not been added yet, adding it will do nothing. */
  voidCredits(policy: string, key: Key, options: VoidCreditsOptions): Promise<Credited>;
  /** Returns a key's balance and lots. */
  credits(policy: string, key: Key, options?: CallOptions): Promise<KeyCredits>;
  /** Yields the keys that have a debt or a lot, and with `below` only lower balances. The timeout applies to each page. */
  listCredits(policy: string, options?: ListCreditsOptions): AsyncIterable<KeyBalance & { lots?: CreditLot[] }>;
}

/**
 * Returns the milliseconds that a `Retry-After` header asks for, as seconds with an optional fraction or as an HTTP date.
 * Returns 0 for a date before `now`, and undefined for a header that is missing or malformed.
 */
export function parseRetryAfter(value: string | null | undefined, now?: Date | number): number | undefined;

/** The parts of Express's request that the middleware uses. */
export interface ExpressRequest {
  ip?: string | undefined;
  headers?: object | undefined;
}

/** The parts of Express's response that the middleware uses. */
export interface ExpressResponse {
  statusCode: number;
  locals?: Record<string, unknown> | undefined;
  getHeader(name: string): unknown;
  setHeader(name: string, value: string): unknown;
  end(body: string): unknown;
}

/** The parts of a request that name its caller. Express and Fastify have them. */
export interface AddressedRequest {
  /** In a request without a `socket`, such as that of `fetch`, the peer's address. */
  ip?: string | undefined;
  ips?: readonly string[] | undefined;
  headers?: object | undefined;
  socket?: { remoteAddress?: string | undefined; destroyed?: boolean | undefined } | undefined;
}

/** Addresses, networks such as "10.0.0.0/8", and "unix" for a Unix socket, as an array or separated by commas. Empty means none. */
export type TrustedProxies = string | readonly string[];

/**
 * Returns the key of an IP address: without its port, and in IPv6 as its /64. Other text has no key. Given a request, it returns
 * the middleware's default key. It then throws unless it is told the proxies: by `trustedProxies`, by that option of a limiter
 * that has seen the request, or by the framework's own list.
 */
export function addressKey(source: AddressedRequest | HonoContext | string | null | undefined, trustedProxies?: TrustedProxies): string | undefined;
// With `key: addressKey`, the middleware's other functions get the request type of the last signature.
export function addressKey(request: DefaultRequest): string | undefined;

/**
 * Returns a `key` function for a secret in a header, or for the bearer token in "authorization". The key is the first 16 bytes of
 * the secret's SHA-256, in hexadecimal. A missing, empty or repeated header has no key.
 */
export function apiKey(header: string): <Request>(request: Request) => Promise<string | undefined>;

export interface LockoutOptions {
  client: Pick<Client, "check" | "checkAll" | "refund" | "block">;
  /** The name or ID of the account. It is trimmed and lowercased. Without one, the attempt gets 401 and is not verified. */
  account: string | number | undefined;
  /** The result of `addressKey`. Without one, only the account is limited. */
  address?: string | undefined;
  /** The defaults are "sign-in-account", "sign-in-address" and "sign-in-failures". */
  policies?: { account?: string | undefined; address?: string | undefined; failures?: string | undefined } | undefined;
  /** How long an account stays locked. The default is 3,600,000. */
  blockMs?: number | undefined;
}

/** The status and the headers to answer with: 200 for a right password, 401 for a wrong one, and 429 if it was not verified. */
export type SignIn<User> =
  | { status: 200; headers: Record<string, string>; user: User }
  | { status: 401 | 429; headers: Record<string, string>; user?: undefined };

/**
 * Calls `verify` unless the account is locked or over its limits, and locks it after too many wrong passwords. `verify` returns
 * the user or true for a right password. If it throws, the attempt stays charged. In an outage, this rejects and verifies nothing.
 */
export function withLockout<User>(
  options: LockoutOptions,
  verify: () => User | false | null | undefined | PromiseLike<User | false | null | undefined>,
): Promise<SignIn<User>>;

type FromRequest<Request, Value> = (request: Request) => Value | PromiseLike<Value>;

export interface MiddlewareLimit<Request> {
  /** The policy's name, or a function that returns it. Undefined exempts a request. */
  policy: string | FromRequest<Request, string | undefined>;
  /** A request without a key gets 400. The default is `addressKey`. */
  key?: ((request: Request) => Key | null | undefined | Promise<Key | null | undefined>) | undefined;
  cost?: number | FromRequest<Request, number> | undefined;
  /** Exempts a request, before the other functions are called. */
  skip?: FromRequest<Request, boolean | undefined> | undefined;
}

export interface MiddlewareOptions<Request, Checker = Client> extends MiddlewareLimit<Request> {
  client: Checker;
  limits?: undefined;
  /** The proxies whose X-Forwarded-For `addressKey` believes, here and in later limiters. The default is the framework's own list. */
  trustedProxies?: TrustedProxies | undefined;
  /**
   * Returns the ID that the customer has supplied, if any. The limiter binds it to the method, the target and the body. It covers the
   * billed limits, or else the quotas, which take a day or more to recover. A repeat counts only against the others, so the
   * handler must do its work once for each `decision.requestId`. A repeat is decided anew if its grant was
   * refunded, or its denial's `Retry-After` has passed. A repeat that ends with a status of 400 or above is given up.
   */
  requestId?: FromRequest<Request, SuppliedId> | undefined;
  /** How long a repeat of `requestId` is recognized. The default is 600,000. */
  requestTtlMs?: number | undefined;
  /**
   * The statuses that refund the billed limits, besides those from 500 up. Without billed limits, only these refund: the quotas
   * under a request's ID, or else all limits.
   * A response that the application destroys before its first chunk counts as 500, and a refused upgrade as 403. A hang-up during
   * the handler refunds nothing. The client needs the method `refund`.
   */
  refundOn?: RefundOn | undefined;
}

/** If the limiter cannot see the body, as with a stream, `bodyDigest` must stand for all of it. */
export type SuppliedId = string | { id: string | null | undefined; bodyDigest: string } | null | undefined;

/** A list of statuses, or a function of the status that is not `async`. */
export type RefundOn = readonly number[] | ((status: number) => boolean);

export interface SeveralLimitsOptions<Request, Checker = Client> extends Omit<MiddlewareOptions<Request, Checker>, "policy" | "limits"> {
  policy?: undefined;
  /** Either all of these are charged, or none is. `key` and `cost` are their defaults. */
  limits: readonly MiddlewareLimit<Request>[];
}

/** The calls that middleware makes: `check` for one limit, and `checkAll` for several. A unit test can pass its own. */
export type CheckingClient = Pick<Client, "check" | "checkAll">;

/** Middleware calls `refund`, with the decision, only if it has `refundOn`, and `adjust` only for a debt of `ifUnchecked`. */
export type RefundingClient = CheckingClient & Partial<Pick<Client, "refund" | "adjust">>;

export type RequestLimiterOptions<Request> =
  | MiddlewareOptions<Request, CheckingClient | RefundingClient>
  | SeveralLimitsOptions<Request, CheckingClient | RefundingClient>;

/** A request that may proceed. */
export interface Admitted {
  allowed: true;
  /** The headers to set on the response. */
  headers: Record<string, string>;
  /** It is absent if the request is exempt. */
  decision?: Decision;
  /** Present if the request holds a permit, and the limiter has no response of Node to watch. Call it when the response has ended. */
  release?: () => void;
}

/** The response to a request that may not proceed. */
export interface Rejected {
  allowed: false;
  /** 429 for a denial, 400 for a missing key, 413 for a body that is too large for an ID, 503 for an outage, and 499 if the request has ended during its check or delay. */
  status: number;
  headers: Record<string, string>;
  /** Problem details, as JSON. */
  body: string;
  decision?: Decision;
}

export type Admission = Admitted | Rejected;

/** A response that may have the rate limit headers of earlier limiters. */
export interface HeaderSource {
  getHeader(name: string): unknown;
}

/** The `Response` of `fetch`, if the program has its type. */
type FetchResponse = typeof globalThis extends { Response: { prototype: infer Instance } } ? Instance : never;

export interface RequestLimiter<Request> {
  /** Returns the refusal, or else the response of `handler` with the limits' headers. Its status and body decide the bill. */
  (request: Request, handler: (decision: Decision | undefined) => FetchResponse | PromiseLike<FetchResponse>): Promise<FetchResponse>;
  /**
   * Checks a request, and under a leaky bucket waits for its turn. It sets nothing on `response`. To see the status, as refunds
   * and `ifUnchecked` need, it must get a response of `node:http` or `node:http2`, or Fastify's reply.
   */
  (request: Request, response?: HeaderSource): Promise<Admission>;
}

/** Returns the check of `expressMiddleware`, for another framework. It rejects with the errors that would go to `next`. */
export function requestLimiter<Request = AddressedRequest>(options: RequestLimiterOptions<Request> & UncheckedOption): RequestLimiter<Request>;

export interface UncheckedOption {
  /**
   * Makes this the guard before authentication. Its limits join the check of the next limiter, or else are charged when the
   * response starts. A key that is nearly used up, or has 8 requests uncharged, is checked before anything else runs.
   */
  ifUnchecked?: boolean | undefined;
}

/** The members that authentication commonly adds to a request. */
type CallerMember =
  | `${"user" | "account" | "customer" | "tenant" | "client" | "org" | "organization" | "team"}${"" | "Id"}`
  | ("apiKey" | "auth" | "claims" | "identity" | "jwt" | "plan" | "principal" | "session" | "token");
/** Express's request, which a function can also cast to a type with such members. TypeScript allows no cast to unknown ones. */
type CastableRequest = DefaultRequest | (DefaultRequest & { [Name in Exclude<CallerMember, keyof DefaultRequest>]?: any });
type UnlessExpress<Request> = Request extends DefaultRequest ? never : Request;

/**
 * Returns middleware that answers a denial with 429 and an outage with 503, and passes other errors to `next`. The
 * decision is in `response.locals.quorate`.
 */
export function expressMiddleware<Request extends ExpressRequest = CastableRequest>(
  options: RequestLimiterOptions<Request> & UncheckedOption,
): (
  // Express's own type here would keep a route from inferring the types of its parameters.
  request: DefaultRequest extends Request ? ExpressRequest | UnlessExpress<Request> : Request,
  response: ExpressResponse,
  next: (error?: unknown) => void,
) => void;

/**
 * Returns a hook for `onRequest`, `preValidation` or `preHandler`, which answers as `expressMiddleware` does. The decision is in
 * `request.quorate`.
 */
export function fastifyHook<Request = AddressedRequest>(
  options: RequestLimiterOptions<Request> & UncheckedOption,
): (request: object, reply: HeaderSource, done: (error?: any) => void) => void;

/** The parts of Hono's `Context` that the options' functions can use without naming its type. */
export interface HonoContext {
  req: { method: string; path: string; header(name: string): string | undefined };
  get(name: any): any;
}

/**
 * Returns middleware for Hono, which answers as `expressMiddleware` does. The options' functions get the context, and the decision
 * is in `context.get("quorate")`.
 */
export function honoMiddleware<Context extends HonoContext = HonoContext>(
  options: RequestLimiterOptions<Context> & UncheckedOption,
): (context: HonoContext, next: () => Promise<void>) => Promise<FetchResponse | void>;

/** The parts of NestJS's `ExecutionContext` that the guard uses. */
export interface NestContext {
  getType(): string;
  switchToHttp(): { getRequest(): unknown; getResponse(): unknown };
}

/**
 * Returns a guard for `UseGuards`, which answers as `expressMiddleware` or `fastifyHook` does, and puts the decision in the same
 * place. It sends a refusal itself, so that no exception filter sees it. It fails a call that is no HTTP request.
 */
export function nestGuard<Request = DefaultRequest>(options: RequestLimiterOptions<Request>): {
  canActivate(context: NestContext): Promise<boolean>;
};

export interface StoreOptions extends Omit<ClientOptions, "onUnavailable"> {
  /** A client to use in place of a new one. */
  client?: Client | undefined;
  /** The default is "counters". */
  policy?: string | undefined;
  /** Precedes every key. The default is "rl:", and for a later limiter with another limit or window, "rl:LIMIT/WINDOW_MS:". */
  prefix?: string | undefined;
  /** Whether to count in windows that are aligned to the clock, which is faster. The default is false. */
  aligned?: boolean | undefined;
}

export interface Hits {
  totalHits: number;
  resetTime: Date;
}

/** A store for express-rate-limit. In an outage `increment` rejects, and `passOnStoreError` decides. */
export class QuorateStore {
  constructor(options?: StoreOptions | string);
  readonly prefix: string;
  init(options: { windowMs: number; limit?: unknown; skipFailedRequests?: boolean | undefined; skipSuccessfulRequests?: boolean | undefined }): void;
  get(key: string): Promise<Hits | undefined>;
  increment(key: string): Promise<Hits>;
  /** Needs a token that may give units back. A failure is logged, and the request stays counted. */
  decrement(key: string): Promise<void>;
  /** Needs a token that may reset. */
  resetKey(key: string): Promise<void>;
}

// Keeps the declarations without `export` private.
export {};
