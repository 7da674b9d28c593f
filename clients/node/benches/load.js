// Sends requests over bare sockets, in a process of its own, and reports their rate to compare.js.
"use strict";

const net = require("node:net");

let sent = 0;

process.on("message", async ({ port, connections, keys, runMs }) => {
  const [first, start] = [sent, performance.now()];
  /** @type {() => Promise<void>} */
  const caller = async () => {
    const socket = net.connect(port, "127.0.0.1").setNoDelay();
    /** @type {() => boolean} */
    const send = () => socket.write(`GET / HTTP/1.1\r\nHost: bench\r\nX-User: user-${sent++ % keys}\r\n\r\n`);
    let response = "";
    send();
    for await (const chunk of socket) {
      response += chunk;
      if (!response.includes("\r\n\r\n")) continue;
      if (!response.startsWith("HTTP/1.1 200")) throw new Error(`a request failed: ${response}`);
      if (!response.endsWith("hello")) continue;
      if (performance.now() >= start + runMs) return;
      response = "";
      send();
    }
    throw new Error("the server closed a connection");
  };
  await Promise.all(Array.from({ length: connections }, caller));
  process.send(((sent - first) * 1000) / (performance.now() - start));
});
