"""Follows a recipe's commands, on the test's cluster."""

import os
import re
import subprocess
from collections.abc import Mapping

from cluster import Cluster
from processes import HOST


def environment(cluster: Cluster) -> dict[str, str]:
    return {
        "PATH": f"{os.environ['QUORATE_BINARIES']}:{os.environ['PATH']}",
        "HOME": str(cluster.directory),
        "PYTHONPATH": os.environ["APPS_PYTHON_PACKAGE"],
        "QUORATE_ENDPOINTS": cluster.endpoints,
        "QUORATE_TIMEOUT": "30s",
        "QUORATE_URL": f"http://{HOST}:{cluster.http_ports[0]}",
    }


def assert_commands_print_what_is_shown(page: str, cluster: Cluster, addresses: Mapping[str, str]) -> None:
    """Runs the `console` blocks in one shell. In their output, `…` is any text, and line breaks do not count."""
    transcript = "".join(re.findall(r"```console\n(.*?)```", page, re.DOTALL))
    steps = re.findall(r"^\$ (.*\n(?:  .*\n)*)((?:(?!\$ ).*\n)*)", transcript, re.MULTILINE)
    script = "".join(f"{command}printf '\\0'\n" for command, _ in steps)
    for shown_address, address in addresses.items():
        script = script.replace(shown_address, address)
    output = subprocess.check_output(["sh", "-c", script], cwd=cluster.directory, env=environment(cluster), text=True)
    for (command, shown), printed in zip(steps, output.split("\0")[:-1], strict=True):
        # The HTTP API ends no answer with a line break.
        pattern = re.escape(shown.replace("\n", "")).replace("…", ".*")
        assert re.fullmatch(pattern, printed.replace("\n", "")), f"$ {command}{printed}"
