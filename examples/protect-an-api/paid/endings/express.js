// The Express application, with ways to fail.
import { pipeline } from "node:stream/promises";
import express from "express";
import { expressMiddleware } from "quorate";
import { app, bill, client } from "../express.js";
import { BARE, play } from "./gate.js";

/**
 * Passes an error on while the handler runs, as connect-timeout does.
 * @param {express.Request} _
 * @param {express.Response} response
 * @param {express.NextFunction} next
 */
function timeout(_, response, next) {
  response.locals.timeOut = () => next(Object.assign(new Error("timed out"), { statusCode: 503 }));
  next();
}

/**
 * @param {express.Request} request
 * @param {express.Response} response
 */
async function handle(request, response) {
  const { quorate: decision, timeOut } = response.locals;
  const result = await play(request.body.topic, response, { client, decision, timeOut });
  if (typeof result === "number") response.status(result).end();
  else await pipeline(result, response);
}

app.post("/endings", timeout, express.json(), bill, handle);
app.post("/bare", express.json(), expressMiddleware({ client, ...BARE }), handle);
app.listen(Number(process.env.PORT), "127.0.0.1");
