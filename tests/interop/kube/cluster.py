"""Starts Kubernetes in the sandbox: a control plane, containerd, one kubelet, kube-proxy and CoreDNS.

All files are in the current directory. Nothing is stopped here, because the processes end with the sandbox.
"""

import json
import os
import shutil
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

from kube.commands import ENVIRONMENT, KUBECTL, NAMESPACE, attempt, create, get, run, wait_until
from kube.images import PAUSE, import_pause_image
from kube.sandbox import require_sandbox

# These addresses match sandbox.sh.
ADDRESS = "10.88.0.1"
POD_NETWORK = "10.88.0.0/24"
SERVICE_NETWORK = "10.96.0.0/24"
API_SERVICE = "10.96.0.1"
ZONE = "a"
# CoreDNS usually caches for 30 s, which would make each rolling update take minutes.
DNS_CACHE_S = 5
VOLUMES = 12
KUBECONFIG = "--kubeconfig=kubeconfig"


def spawn(program: str, *flags: str) -> None:
    with open(f"{program}.log", "ab") as log:
        subprocess.Popen([program, *flags], stdout=log, stderr=log, env=ENVIRONMENT)


def create_credentials() -> None:
    """All components share one certificate, as servers and as clients."""
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1"
    run(*f"{request} -keyout ca.key -out ca.crt -subj /CN=ca".split())
    subject = "-subj /O=system:masters/CN=admin -CA ca.crt -CAkey ca.key"
    # rustls refuses a server certificate that is marked as a CA.
    extensions = f"-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{ADDRESS},IP:{API_SERVICE}"
    run(*f"{request} -keyout admin.key -out admin.crt {subject} {extensions}".split())
    cluster = {"server": f"https://{ADDRESS}:6443", "certificate-authority": "ca.crt"}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"client-certificate": "admin.crt", "client-key": "admin.key"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    Path("kubeconfig").touch(0o600)
    Path("kubeconfig").write_text(json.dumps(config))
    ENVIRONMENT.update(KUBECONFIG=os.path.abspath("kubeconfig"), HOME=os.getcwd())


def start_control_plane() -> None:
    """Also creates the namespace, a default storage class, and its volumes."""
    require_sandbox()
    create_credentials()
    spawn("etcd", "--data-dir=/run/etcd")
    spawn(
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--advertise-address={ADDRESS}",
        f"--service-cluster-ip-range={SERVICE_NETWORK}",
        "--tls-cert-file=admin.crt",
        "--tls-private-key-file=admin.key",
        "--client-ca-file=ca.crt",
        "--authorization-mode=RBAC",
        "--service-account-issuer=test",
        "--service-account-key-file=ca.crt",
        "--service-account-signing-key-file=ca.key",
        "--kubelet-client-certificate=admin.crt",
        "--kubelet-client-key=admin.key",
        "--kubelet-preferred-address-types=InternalIP",
        "--disable-admission-plugins=TaintNodesByCondition",
        "--feature-gates=PodTopologyLabelsAdmission=true",
    )
    wait_until("the API server is ready", lambda: attempt("kubectl", "get", "--raw=/readyz").returncode == 0)
    common = (KUBECONFIG, "--secure-port=0", "--leader-elect=false")
    spawn("kube-scheduler", *common)
    spawn(
        "kube-controller-manager",
        *common,
        # That controller would give up on a starved kubelet, and on the machines that have none.
        "--controllers=*,-node-lifecycle-controller",
        "--root-ca-file=ca.crt",
        "--service-account-private-key-file=ca.key",
        "--pvclaimbinder-sync-period=1s",
        "--flex-volume-plugin-dir=/var/lib/volume-plugins",
    )
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    create("Namespace", {"name": NAMESPACE, "labels": labels})
    create_volumes()
    wait_until("the namespace has its account", lambda: get("serviceaccount/default"))


def create_volumes() -> None:
    """The volumes are `local`, because the kubelet ignores fsGroup for `hostPath`. A released one is never reused."""
    metadata = {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    create("StorageClass", metadata, "storage.k8s.io/v1", provisioner="kubernetes.io/no-provisioner")
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    for number in range(VOLUMES):
        directory = Path(f"volumes/{number}").absolute()
        directory.mkdir(parents=True)
        spec = {
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "local",
            "local": {"path": str(directory)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
        }
        create("PersistentVolume", {"name": f"volume-{number}"}, spec=spec)


def volume_of(claim: str) -> Path:
    volume = get(f"persistentvolumeclaim/{claim}")["spec"]["volumeName"]
    return Path(get(f"persistentvolume/{volume}")["spec"]["local"]["path"])


def start_containerd() -> None:
    plugins = Path(str(shutil.which("containerd"))).parent.parent / "lib/cni"
    if not (plugins / "bridge").exists():
        raise RuntimeError(f"{plugins} lacks the CNI plugins; run .ci/install-nightly-tools")
    addresses = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "hairpinMode": True, "ipam": addresses}
    Path("cni").mkdir()
    Path("cni/pods.conflist").write_text(json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))
    Path("containerd.toml").write_text(f"""
        version = 2
        root = "/var/lib/containerd"
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{PAUSE}"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni.bin_dir = "{plugins}"
        cni.conf_dir = "{os.path.abspath("cni")}"
    """)
    spawn("containerd", "--config=containerd.toml")
    wait_until("containerd responds", lambda: attempt("ctr", "version").returncode == 0)
    import_pause_image()


def start_network() -> None:
    Path("Corefile").write_text(f"""
        .:53 {{
            bind {ADDRESS}
            kubernetes cluster.local {{
                kubeconfig {os.path.abspath("kubeconfig")} test
                ttl {DNS_CACHE_S}
            }}
            cache {DNS_CACHE_S}
        }}
    """)
    spawn("coredns", "-conf=Corefile")
    # With its defaults, kube-proxy would resize the host's connection table.
    limits = ("max-per-core", "tcp-timeout-established", "tcp-timeout-close-wait")
    spawn("kube-proxy", KUBECONFIG, "--oom-score-adj=0", *(f"--conntrack-{limit}=0" for limit in limits))


def start_machine() -> None:
    """Starts everything that runs pods."""
    require_sandbox()
    start_containerd()
    start_network()
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "authentication": {"webhook": {"enabled": False}, "x509": {"clientCAFile": os.path.abspath("ca.crt")}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        # A renewed Secret reaches the pods within this time.
        "syncFrequency": "5s",
        # The remaining settings keep the kubelet from changing the host, or reacting to it.
        "cgroupRoot": "/",
        "protectKernelDefaults": True,
        "makeIPTablesUtilChains": False,
        "oomScoreAdj": 0,
        "failSwapOn": False,
        "evictionHard": {"memory.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "localStorageCapacityIsolation": False,
        "resolvConf": "",
        "volumePluginDir": "/var/lib/volume-plugins",
    }
    Path("kubelet.json").write_text(json.dumps(config))
    zone = f"--node-labels=topology.kubernetes.io/zone={ZONE}"
    spawn("kubelet", KUBECONFIG, "--config=kubelet.json", f"--node-ip={ADDRESS}", zone)
    threading.Thread(target=keep_pod_logs, daemon=True).start()
    wait_until("the kubelet has registered", lambda: get("node/machine"))
    run(*KUBECTL, "wait", "--for=condition=Ready", "node/machine", "--timeout=120s")


def keep_pod_logs() -> None:
    """Links each container's log to pod-NAME_UID-RESTARTS.log, because Helm deletes the pods of its hooks."""
    while True:
        # The kubelet may delete a directory at any moment.
        with suppress(FileNotFoundError):
            for log in Path("log/pods").glob("*/*/*.log"):
                link = Path(f"pod-{log.parts[2].removeprefix(f'{NAMESPACE}_')}-{log.name}")
                if not link.exists():
                    link.hardlink_to(log)
        time.sleep(0.2)


def pod_logs(prefix: str) -> str:
    """Everything that the pods whose names start with `prefix` have printed, including deleted pods."""
    return "".join(log.read_text(errors="replace") for log in Path().glob(f"pod-{prefix}*.log"))
