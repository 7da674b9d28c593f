"""The sign-in recipe, on a cluster with several shards."""

import contextlib
import json
import re
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator

import pytest
from callers import at_once, new_address
from cluster import Cluster
from frameworks import EXAMPLES
from pages import assert_commands_print_what_is_shown, environment
from processes import ROOT, TIMEOUT_SECONDS, substitute, until
from sites import LONG_DEADLINE_SECONDS

PAGE = (ROOT / "docs/recipes/sign-in.md").read_text()
POLICIES = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)[0]
LIMIT, WINDOW_MS, LOCKOUT_MS = 5, 900_000, 3_600_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        cluster = Cluster(tmp_path_factory.mktemp("sign-in"), stack, shards=3)
        cluster.apply(POLICIES)
        cluster.start_gateway(deadline_seconds=20)
        yield cluster


def sign_in(cluster: Cluster, account: str, verify: Callable[[], bool | None]) -> int:
    """Takes the page's steps from a new address, and returns a status. `verify` returns None if the process dies."""
    limits = [{"policy": "sign-in-account", "key": account}, {"policy": "sign-in-address", "key": new_address()}]
    status, attempt = cluster.post("check", refundable=True, limits=limits)
    if status != 200:
        return status
    is_right = verify()
    if is_right is None:
        return 500
    if is_right:
        assert cluster.post("refund", handle=attempt["handle"]) == (200, {"changed": 2})
        return 200
    if cluster.post("check", policy="sign-in-failures", key=account)[1]["remaining"] == 0:
        assert cluster.post("block", policy="sign-in-account", key=account, duration_ms=LOCKOUT_MS)[0] == 200
    return 401


def burst(cluster: Cluster, account: str, attempts: int, *, is_right: bool) -> Counter[int]:
    """Verifies no password until every attempt has been checked."""
    checked = threading.Barrier(attempts, timeout=TIMEOUT_SECONDS)

    def verify() -> bool:
        checked.wait()
        return is_right

    def attempt(_: int) -> int:
        status = sign_in(cluster, account, verify)
        if status == 429:
            checked.wait()
        return status

    return Counter(at_once(attempt, range(attempts)))


def wait_ms(cluster: Cluster, account: str) -> int:
    return int(cluster.post("peek", policy="sign-in-account", key=account)[1].get("retry_after_ms", 0))


@pytest.mark.parametrize("failures", [0, LIMIT - 1])
def test_right_passwords_lock_no_account(cluster: Cluster, failures: int) -> None:
    account = f"importer-{failures}"
    assert [sign_in(cluster, account, lambda: False) for _ in range(failures)] == [401] * failures
    assert burst(cluster, account, 12, is_right=True) == {200: LIMIT - failures, 429: 12 - LIMIT + failures}
    until("the owner signs in", lambda: sign_in(cluster, account, lambda: True) == 200)


def test_five_wrong_passwords_lock_the_account_until_it_is_unlocked(cluster: Cluster) -> None:
    passwords = [False, False, True, False, False, True, False, True]
    statuses = [sign_in(cluster, "forgetful", iter(passwords[at:]).__next__) for at in range(len(passwords))]
    assert statuses == [401, 401, 200, 401, 401, 200, 401, 429]
    assert WINDOW_MS < wait_ms(cluster, "forgetful") <= LOCKOUT_MS
    for policy in ["sign-in-failures", "sign-in-account"]:
        assert cluster.post("reset", policy=policy, key="forgetful") == (200, {"had_state": True})
    until("a password is verified", lambda: sign_in(cluster, "forgetful", lambda: False) == 401)
    assert sign_in(cluster, "forgetful", lambda: True) == 200


def test_parallel_guesses_cannot_exceed_the_limit(cluster: Cluster) -> None:
    assert burst(cluster, "victim", 40, is_right=False) == {401: LIMIT, 429: 40 - LIMIT}
    assert WINDOW_MS < wait_ms(cluster, "victim") <= LOCKOUT_MS


def test_attempts_of_a_process_that_dies_count_but_lock_nothing(cluster: Cluster) -> None:
    assert [sign_in(cluster, "unlucky", lambda: None) for _ in range(LIMIT + 1)] == [500] * LIMIT + [429]
    assert 0 < wait_ms(cluster, "unlucky") <= WINDOW_MS


def test_django_backend_guards_every_way_to_sign_in(cluster: Cluster) -> None:
    (backend,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (cluster.directory / "signin.py").write_text(
        substitute(backend, {"Lockout(limiter)": f"Lockout(type(limiter)(timeout={LONG_DEADLINE_SECONDS or None}))"})
    )
    variables = environment(cluster) | {"PYTHONDONTWRITEBYTECODE": "1"}
    variables["PYTHONPATH"] += f":{cluster.directory}:{EXAMPLES / 'django'}"
    site = [sys.executable, str(ROOT / "tests/apps/django_sign_in.py")]
    listed = json.loads(re.findall(r"AUTHENTICATION_BACKENDS = (.*)", PAGE)[0])
    for mistake, message in [(listed[::-1], "list signin.Backend first"), (listed[:1], "signin.Backend verifies no")]:
        refused = subprocess.run([*site, *mistake], env=variables, capture_output=True, text=True, check=False)
        assert f"ImproperlyConfigured: {message}" in refused.stderr
    others = [f"__main__.{name}" for name in ("ByEmail", "ByDirectory", "ByTicket")]
    assert json.loads(subprocess.check_output([*site, *listed, *others], env=variables)) == {
        "right": [200] * 12,
        "odd names": [401] * 3,
        "wrong": [401, 400, 401, 400, 401],
        "locked": [429] * 4,
        "another spelling": 429,
        "hours to wait": 1,
        "a number": [401] * 5 + [429],
        "right by email": [200] * 12,
        "wrong by name and email": [401] * 5,
        "locked by email": [429] * 4,
        "right in a directory": [200] * 6,
        "locked in a directory": [401] * 5 + [429, 401],
        "without a password": 200,
        "sessions": [["__main__.ByEmail", "eve"], ["signin.Backend", "eve"]],
        "signals of one failure": 1,
        "outage": [503, 503],
    }


def test_commands_print_what_the_page_shows(cluster: Cluster) -> None:
    (cluster.directory / "sign-in.toml").write_text(POLICIES)
    assert_commands_print_what_is_shown(PAGE, cluster, {":8080/": f":{cluster.http_ports[0]}/"})
