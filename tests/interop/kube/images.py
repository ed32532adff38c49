"""Builds images without a container engine, and imports them into containerd."""

import hashlib
import json
import os
import re
import shutil
import tarfile
from pathlib import Path

from kube.commands import DEPLOY, attempt, run

REPOSITORY = "localhost/annulus"
PAUSE = "localhost/pause:test"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def import_image(name: str, program: str, settings: dict[str, object], entry_point: list[str]) -> None:
    """The image has one layer, with the program and the system libraries that it needs."""
    with tarfile.open("layer.tar", "w", dereference=True) as layer:
        layer.add(program, entry_point[0])
        for library in re.findall(r"(/\S+) \(0x", attempt("ldd", program).stdout):
            layer.add(library)
    digest = hashlib.sha256(Path("layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": ARCHITECTURES[os.uname().machine],
        "os": "linux",
        "config": {**settings, "Entrypoint": entry_point},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    Path("config.json").write_text(json.dumps(config))
    Path("manifest.json").write_text(json.dumps(manifest))
    with tarfile.open("image.tar", "w") as image:
        for file in ("layer.tar", "config.json", "manifest.json"):
            image.add(file)
    run("ctr", "--namespace=k8s.io", "images", "import", "image.tar")


def import_pause_image() -> None:
    """Its process only holds the namespaces of a pod."""
    import_image(PAUSE, str(shutil.which("sleep")), {}, ["/sleep", "infinity"])


def import_annulus_image(annulus: str, tag: str) -> None:
    """Takes the user, the variables and the entry point from deploy/Containerfile."""
    text = (DEPLOY / "Containerfile").read_text().replace("\\\n", " ")
    instructions = dict(re.findall(r"(?m)^([A-Z]+) (.*)$", text))
    settings: dict[str, object] = {"User": instructions["USER"], "Env": instructions["ENV"].split()}
    import_image(f"{REPOSITORY}:{tag}", annulus, settings, json.loads(instructions["ENTRYPOINT"]))
