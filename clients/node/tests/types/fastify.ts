// Programs that must compile with the types of Fastify.
import Fastify, { type FastifyRequest } from "fastify";
import { Client, fastifyHook } from "quorate";

const client = new Client({ onUnavailable: { p: "allow" }, onDecision: ({ policies, decision }) => [policies, decision?.allowed] });
const limit = fastifyHook<FastifyRequest>({ client, policy: "p", key: (request) => request.routeOptions.url });

Fastify()
  .addHook("onRequest", fastifyHook({ client, policy: "p", ifUnchecked: true }))
  .addHook("preValidation", limit)
  .get<{ Params: { id: string } }>("/:id", { preHandler: [limit] }, async (request) => request.params.id.toUpperCase());
