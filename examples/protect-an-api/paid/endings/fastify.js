// The Fastify application, with ways to fail.
import { fastifyHook } from "quorate";
import { app, bill, client } from "../fastify.js";
import { BARE, play } from "./gate.js";

/**
 * @param {import("fastify").FastifyRequest} request
 * @param {import("fastify").FastifyReply} reply
 */
async function handle(request, reply) {
  const decision = /** @type {import("quorate").Decision} */ (request.quorate);
  // Fastify's own `handlerTimeout` sends an error in this way.
  const timeOut = () => reply.send(Object.assign(new Error("timed out"), { statusCode: 503 }));
  const { topic } = /** @type {{ topic: string }} */ (request.body);
  const result = await play(topic, reply.raw, { client, decision, timeOut });
  return typeof result === "number" ? reply.code(result).send() : reply.send(result);
}

app.post("/endings", { preHandler: bill }, handle);
app.post("/bare", { preHandler: fastifyHook({ client, ...BARE }) }, handle);
await app.listen({ port: Number(process.env.PORT), host: "127.0.0.1" });
