"""Build hook: compiles the .proto files into the descriptors and type stubs of `annulus._pb`.

Generated Python code would require a protobuf library as new as the compiler. Descriptors work with any version.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

HERE = Path(__file__).resolve().parent
PROTO = HERE.parent.parent / "proto/annulus/v1"
PACKAGE = HERE / "src/annulus"


def generate() -> None:
    # A single file gives a single module of type stubs.
    names = ["common", "quota", "auth", "kv", "routes", "watch"]
    text = "".join((PROTO / f"{name}.proto").read_text("utf-8") for name in names)
    text = re.sub(r"^(syntax|package|import|option) .*", "", text, flags=re.MULTILINE)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "api.proto").write_text(f'syntax = "proto3"; package annulus.v1;\n{text}', "utf-8")
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--pyi_out=.", "-oapi.binpb", "api.proto"]
        subprocess.run(protoc, cwd=directory, check=True)
        shutil.copyfile(Path(directory, "api.binpb"), PACKAGE / "_pb.binpb")
        stubs = Path(directory, "api_pb2.pyi").read_text("utf-8")
        (PACKAGE / "_pb.pyi").write_text(f"# mypy: ignore-errors\n{stubs}", "utf-8")


class Hook(BuildHookInterface):  # type: ignore[misc, type-arg, unused-ignore]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        is_sdist = (HERE / "PKG-INFO").exists()
        if not is_sdist:
            generate()
