"""What holds for every test: an environment variable that a test sets is gone when the test is."""

from __future__ import annotations

import logging
import multiprocessing
import os
from collections.abc import Iterator

import pytest

from tests import interpreters, offline, startup, summary

logging.getLogger("lightning_decgan").setLevel(logging.INFO)  # as in a worker, whichever test comes first

startup.add_to_python_path()
interpreters.install()
offline.install()

collect_ignore = ["preloaded.py"]  # it acts when it is imported

# What Lightning and pytest set in the process that makes a Trainer, and never take back.
_SET_BY_OTHERS = {
    "CUBLAS_WORKSPACE_CONFIG",
    "CUDA_DEVICE_ORDER",
    "GLOO_SOCKET_IFNAME",
    "GROUP_RANK",
    "KMP_DUPLICATE_LIB_OK",
    "KMP_INIT_AT_FORK",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "NODE_RANK",
    "OMP_NUM_THREADS",
    "PL_GLOBAL_SEED",
    "PL_SEED_WORKERS",
    "PYTEST_CURRENT_TEST",
    "PYTORCH_NVML_BASED_CUDA_CHECK",
    "RANK",
    "WORLD_SIZE",
}


@pytest.fixture(autouse=True)
def no_environment_variable_leaks() -> Iterator[None]:
    before = dict(os.environ)
    yield
    after = dict(os.environ)
    changed = {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}
    for name in changed - {"PYTEST_CURRENT_TEST"}:
        if name in before:
            os.environ[name] = before[name]
        else:
            del os.environ[name]
    leaked = sorted(
        name
        for name in changed - _SET_BY_OTHERS
        if not name.startswith(("TORCHINDUCTOR_", "_TORCHINDUCTOR_", "TRITON_"))
    )
    assert not leaked, f"the test leaves these environment variables changed: {leaked}"


@pytest.fixture(scope="session", autouse=True)
def cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """What is cached for the user is cached for this session's tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield


@pytest.fixture(scope="session", autouse=True)
def fork_server() -> None:
    """A process has one fork server, for which the benchmarks set a shorter list of modules when they are collected."""
    multiprocessing.set_forkserver_preload(["tests.preloaded"])


@pytest.fixture(autouse=True)
def new_interpreters(request: pytest.FixtureRequest, no_environment_variable_leaks: None) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("new_interpreters"):
            patch.setenv(interpreters.TURNED_OFF, "1")
        yield


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # xdist's workers send their reports to the process that has started them
        config.pluginmanager.register(summary.Summary(is_strict="CI" in os.environ))


def pytest_collection_finish() -> None:
    from tests import shortcuts

    shortcuts.install()
