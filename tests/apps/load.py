"""The callers of the benchmark. Users take turns and have an address each, so none of them reaches a limit."""

import json
import re
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from processes import HOST, TIMEOUT_SECONDS

USERS = 100_000
CONNECTIONS = 50
# Its arguments are the first user, and the number of requests that each user sends at once.
WRK_SCRIPT = f"""
init = function(arguments) first, burst, sent = tonumber(arguments[1]), tonumber(arguments[2]), 0 end
request = function()
  local user = (first + math.floor(sent / burst)) % {USERS}
  sent = sent + 1
  return string.format(
    "GET /items HTTP/1.1\\r\\nHost: app\\r\\nAuthorization: Bearer token-%d\\r\\nX-Forwarded-For: 198.%d.%d.%d\\r\\n\\r\\n",
    user, 18 + math.floor(user / 65536), math.floor(user / 256) % 256, user % 256)
end
done = function(summary)
  local errors = summary.errors
  local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  print(string.format("[%d, %d, %d]", summary.requests, summary.duration, failed))
end
"""


@dataclass
class Load:
    directory: Path
    next_user: int = 0

    def many(self, port: int, seconds: int, burst: int = 1) -> tuple[int, float]:
        """Keeps all connections busy. Returns the number of requests, and their rate."""
        script = self.directory / "wrk.lua"
        script.write_text(WRK_SCRIPT)
        flags = ["-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "--timeout", f"{TIMEOUT_SECONDS}s", "-s", str(script)]
        command = ["wrk", *flags, f"http://{HOST}:{port}", "--", str(self.next_user), str(burst)]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        requests, microseconds, failed = json.loads(output.splitlines()[-1])
        assert requests > 0 and failed == 0, f"{failed} of {requests} requests were denied or have failed"
        self.next_user += (requests + CONNECTIONS) // burst + 1
        return requests, requests / microseconds * 1e6

    def lone(self, port: int, seconds: float) -> list[float]:
        """Returns the latencies of one caller in microseconds. wrk would add made-up samples after a slow answer."""
        latencies, end = [], time.perf_counter() + seconds
        with socket.create_connection((HOST, port), TIMEOUT_SECONDS) as caller, caller.makefile("rb") as answers:
            while time.perf_counter() < end:
                user = self.next_user % USERS
                self.next_user += 1
                address = f"198.{18 + (user >> 16)}.{user >> 8 & 255}.{user & 255}"
                headers = f"Host: app\r\nAuthorization: Bearer token-{user}\r\nX-Forwarded-For: {address}"
                request = f"GET /items HTTP/1.1\r\n{headers}\r\n\r\n".encode()
                start = time.perf_counter()
                caller.sendall(request)
                head = answers.readline()
                while (line := answers.readline()).strip():
                    head += line
                length = re.search(rb"(?i)content-length: (\d+)", head)
                assert length and head.startswith(b"HTTP/1.1 200"), f"a request was not served: {head!r}"
                answers.read(int(length[1]))
                latencies.append((time.perf_counter() - start) * 1e6)
        return latencies
