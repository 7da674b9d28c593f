// Starts the Node application in the working directory twice, as its tests would, and prints what three searches get.
// Usage: twice.mjs FRAMEWORK USER
import { once } from "node:events";
import { createRequire } from "node:module";
import { pathToFileURL } from "node:url";

const [framework, user] = process.argv.slice(2);
const { createApp } = await import(pathToFileURL(framework === "nestjs" ? "../dist/app.js" : "app.js").href);

function serve(app) {
  return createRequire(`${process.cwd()}/`)("@hono/node-server").createAdaptorServer(app);
}

async function start() {
  const app = await createApp();
  if (framework === "fastify") return { url: await app.listen({ port: 0, host: "127.0.0.1" }), stop: () => app.close() };
  const server = await (framework === "hono" ? serve(app) : app).listen(0, "127.0.0.1");
  if (!server.listening) await once(server, "listening");
  return { url: `http://127.0.0.1:${server.address().port}`, stop: () => (framework === "nestjs" ? app : server).close() };
}

for (let run = 0; run < 2; run++) {
  const { url, stop } = await start();
  for (let search = 0; search < 3; search++) {
    const response = await fetch(`${url}/search`, { headers: { authorization: `Bearer token-${user}` } });
    await response.text();
    console.log(response.status);
  }
  await stop();
}
