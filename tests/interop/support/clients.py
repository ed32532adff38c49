"""Makes the Python client and the gRPC stubs of this checkout importable until the script exits."""

import atexit
import importlib
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

from . import ROOT
from .processes import COMMAND_TIMEOUT_S, run


@cache
def _directory() -> str:
    directory = tempfile.mkdtemp(prefix="annulus-interop-")
    atexit.register(shutil.rmtree, directory)
    sys.path.insert(0, directory)
    return directory


def install_client(*flags: str) -> None:
    install = ["install", "--quiet", "--disable-pip-version-check", "--no-deps", f"--target={_directory()}", *flags]
    subprocess.run([sys.executable, "-m", "pip", *install, ROOT / "client/python"], check=True)
    importlib.invalidate_caches()


def generate_stubs(timeout_s: float = COMMAND_TIMEOUT_S) -> None:
    """The stubs become the package `annulus.v1`, so a script that also needs the client installs that first."""
    flags = [f"-I{ROOT / 'proto'}", f"--python_out={_directory()}", f"--grpc_python_out={_directory()}"]
    run(sys.executable, "-m", "grpc_tools.protoc", *flags, *ROOT.glob("proto/annulus/v1/*.proto"), timeout_s=timeout_s)
    # Without this file, a client in the virtual environment would take precedence.
    Path(_directory(), "annulus/__init__.py").touch()
    importlib.invalidate_caches()


def sdk() -> Any:
    return importlib.import_module("annulus")


def stubs(name: str) -> Any:
    return importlib.import_module(f"annulus.v1.{name}")
