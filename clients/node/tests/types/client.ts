// Programs that must compile, also without Express's types.
import { Client, QuorateError, QuorateStore, expressMiddleware } from "quorate";
import type * as Api from "quorate";

const client = new Client();

for (const held of [await client.reserve("p", "k"), await client.reserveAll([]), await client.takePermit("p", "k")]) {
  if (held.allowed) await client.settle(held.handle, 1);
  // @ts-expect-error A denial has no handle.
  else await client.settle(held.handle, 1);
}

// A plain decision can stand in for a reservation.
let decision = await client.reserve("p", "k");
if (!decision.allowed) decision = await client.check("p", "k");
export class Unreserved extends Client {
  override reserve(policy: string, key: Api.Key): Promise<Api.Decision> {
    return this.check(policy, key);
  }
}

// Every optional member of an argument admits undefined. An error names those that do not.
type Exact<T> = T extends readonly (infer Item)[]
  ? Exact<Item>
  : T extends Api.Decision | Api.Key | Function | undefined
    ? never
    : { [Name in keyof T]-?: undefined extends T[Name] ? (Record<Name, undefined> extends Pick<T, Name> ? never : Name) : never }[keyof T];
declare const exact: Exact<
  | Parameters<Client[keyof Client] | QuorateStore["init"] | typeof expressMiddleware>
  | ConstructorParameters<typeof Client | typeof QuorateError | typeof QuorateStore>
  | Api.NextPlan
>;
exact satisfies never;

// The middleware needs only the parts of a request that its functions declare.
declare const response: Api.ExpressResponse;
const byAddress = expressMiddleware({ client, policy: "p", key: (request) => request.ip });
byAddress({ ip: "192.0.2.7" }, response, () => {});

type Own = { ip?: string; team: string };
export const inferred: (request: Own, response: Api.ExpressResponse, next: () => void) => void = expressMiddleware({
  client,
  policy: (request) => request.team,
});

export function wrap<Request extends Api.ExpressRequest>(options: Api.MiddlewareOptions<Request>, request: Request): Client {
  expressMiddleware(options)(request, response, () => {});
  return options.client;
}
