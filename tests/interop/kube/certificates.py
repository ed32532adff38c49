"""Issues the release's certificates, and stores them in Secrets as cert-manager does."""

import time
from pathlib import Path

from kube.commands import KUBECTL, NAMESPACE, run

DOMAIN = f"annulus-peers.{NAMESPACE}.svc.cluster.local"
NODE_HOSTS = (f"*.{DOMAIN}", f"annulus.{NAMESPACE}.svc.cluster.local")
REDIS_HOST = f"annulus-redis.{NAMESPACE}.svc.cluster.local"
CERTS = Path("certs")


def store(name: str) -> None:
    files = {"tls.crt": f"{name}.pem", "tls.key": f"{name}.key", "ca.crt": "ca.pem"}
    sources = [f"--from-file={key}={CERTS / file}" for key, file in files.items()]
    create = ("create", "secret", "generic", f"annulus-{name}-tls", "--dry-run=client", "--output=json")
    run(*KUBECTL, "apply", "--filename=-", stdin=run(*KUBECTL, *create, *sources))


def issue(annulus: str, name: str, *arguments: str) -> None:
    run(annulus, "certs", *arguments, f"--dir={CERTS}", "--force")
    store(name)


def issue_node_certificate(annulus: str) -> None:
    issue(annulus, "node", "node", *NODE_HOSTS, "--name=node")


def issue_all(annulus: str) -> None:
    run(annulus, "certs", "ca", f"--dir={CERTS}")
    issue_node_certificate(annulus)
    issue(annulus, "admin", "client", "admin")
    issue(annulus, "redis", "node", REDIS_HOST, "--name=redis")


def issue_expiring_certificate(seconds: int) -> None:
    """Uses `openssl ca`, because other commands count in days."""
    (CERTS / "index").touch()
    settings = f"database={CERTS}/index\nnew_certs_dir={CERTS}\nrand_serial=yes\ncopy_extensions=copy\npolicy=any"
    (CERTS / "ca.conf").write_text(f"[ca]\ndefault_ca=own\n[own]\n{settings}\n[any]\ncommonName=supplied\n")
    names = "subjectAltName=" + ",".join(f"DNS:{host}" for host in NODE_HOSTS)
    request = run("openssl", "req", "-new", "-key", CERTS / "node.key", "-subj", "/CN=node", "-addext", names)
    (CERTS / "node.csr").write_text(request)
    end = time.strftime("%y%m%d%H%M%SZ", time.gmtime(time.time() + seconds))
    files = {"config": "ca.conf", "cert": "ca.pem", "keyfile": "ca.key", "in": "node.csr", "out": "node.pem"}
    flags = [f"-{flag}={CERTS / file}" for flag, file in files.items()]
    run("openssl", "ca", "-batch", "-notext", "-md=sha256", f"-enddate={end}", *flags)
    store("node")
