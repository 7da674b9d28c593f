"""The example in Go, which has one limit per address and speaks plain HTTP."""

import shutil
import socket
import subprocess
from pathlib import Path

from application import Application
from processes import HOST, ROOT, Process, free_port, substitute, until
from sites import Site


def start_go(site: Site, policy: str) -> Application:
    port = free_port()
    directory = Path(shutil.copytree(ROOT / "examples/go-middleware", site.directory / f"go-{port}"))
    main = directory / "main.go"
    main.write_text(substitute(main.read_text(), {'"per-user"': f'"{policy}"'}))
    subprocess.run(["go", "build", "-o", "server", "."], cwd=directory, check=True)
    process = Process(directory, [str(directory / "server")], {**site.variables(directory), "LISTEN": f"{HOST}:{port}"})
    site.stack.callback(process.kill)

    def listens() -> bool:
        process.assert_running()
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    until("the example in Go listens", listens)
    return Application(process, port, port)
