"""The tests share one cluster, and each uses its own keys."""

from collections.abc import Iterator

import pytest
from cluster import Cluster, Proxy, proxy_to, start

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
def proxy(cluster: Cluster) -> Iterator[Proxy]:
    with proxy_to(cluster.endpoints[0]) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy: Proxy) -> Iterator[annulus.Client]:
    with annulus.connect(proxy.endpoint, forwarding=True) as client:
        yield client
