// Makes a role's calls with the Node package for each line of its input, and answers with a line: `ok`, or the error.
// A line is `ROLE URL TOKEN`.
"use strict";

const { createInterface } = require("node:readline");
const { Client } = require("../../clients/node");

const clients = new Map();

async function call(client, role) {
  if (role !== "client") await client.usage("monthly", "node");
  if (role === "viewer") await client.peek("api", "node");
  if (["billing", "operator", "admin"].includes(role)) await client.addCredits("monthly", "node", 5, { id: "lot" });
  if (["client", "operator", "admin"].includes(role)) {
    const { handle } = await client.reserve("monthly", "node", { cost: 2 });
    await client.settle(handle, 1);
    if (!(await client.check("api", "node")).allowed) throw new Error("denied");
  }
}

createInterface({ input: process.stdin }).on("line", (line) => {
  const [role, url, token] = line.split(" ");
  if (!clients.has(line)) clients.set(line, new Client({ url, token, timeoutMs: 10_000 }));
  call(clients.get(line), role).then(
    () => console.log("ok"),
    (error) => console.log(JSON.stringify(String(error))),
  );
});
