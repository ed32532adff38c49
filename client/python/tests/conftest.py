"""The tests of a worker share one cluster. Each uses its own keys, so they can run in any order."""

from collections.abc import Iterator

import pytest
from annulus._cluster import Retry
from cluster import RESET, Cluster, Proxy, proxy_to, start

import annulus


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with start(tmp_path_factory.mktemp("shared")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[annulus.Client]:
    with annulus.connect(cluster.endpoints) as client:
        yield client


@pytest.fixture
def proxy(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    # On a busy host, the client would find the proxy slow and go around it.
    monkeypatch.setattr("annulus._stalls._MEASURED", set())
    with proxy_to(cluster.endpoints[0]) as proxy:
        yield proxy


@pytest.fixture
def few_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call gives up at the proxy's third reset, as if its time were up. A short timeout would fail on a busy host."""
    again = Retry.again

    async def limited(retry: Retry, error: Exception, **options: bool) -> bool:
        return (retry._failures < 2 or RESET not in str(error)) and await again(retry, error, **options)

    monkeypatch.setattr(Retry, "again", limited)


@pytest.fixture
def proxied(proxy: Proxy) -> Iterator[annulus.Client]:
    with annulus.connect(proxy.endpoint, forwarding=True) as client:
        yield client
