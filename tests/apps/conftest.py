"""Runs each test that takes `framework` or `app` for every selected framework. A module's tests share its `site`."""

import contextlib
from collections.abc import Iterator

import pytest
from application import Application
from frameworks import FRAMEWORKS
from sites import Site


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--framework", action="append", choices=FRAMEWORKS, help="test only this framework; repeatable")
    parser.addoption("--kills", type=int, default=0, help="kill this many nodes in test_escrow.py and test_failover.py")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "only(*frameworks): the test applies only to these frameworks")


def selected(config: pytest.Config) -> list[str]:
    return list(config.getoption("--framework") or FRAMEWORKS)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "framework" in metafunc.fixturenames:
        only = metafunc.definition.get_closest_marker("only")
        metafunc.parametrize("framework", [name for name in selected(metafunc.config) if not only or name in only.args])


@pytest.fixture(scope="module")
def empty_site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp(request.path.stem), stack, selected(request.config))


@pytest.fixture
def app(site: Site, framework: str) -> Iterator[Application]:
    yield site.apps[framework]
    # pytest shows this if the test has failed.
    print(*site.apps[framework].warnings()[-20:], sep="\n")
