"""Install Windows Python under Wine, and run the tests on it."""

from __future__ import annotations

import fcntl
import hashlib
import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from pathlib import Path

import psycopg

from django_belay.testing.postgres import PostgresServer, find_postgres

from .project import ROOT, WINE_NOISE

VERSION = "3.14"
CACHE = (ROOT / ".venv" / "windows").resolve()
PYTHON, PREFIX = CACHE / f"python{VERSION}", CACHE / "wine"


def windows_path(path: Path) -> str:
    return f"Z:{path}".replace("/", "\\")


def run(*command: str | Path) -> None:
    subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)


def wine(*command: str | Path, **variables: str) -> int:
    """Run a Windows program, and return its exit code."""
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "DJANGO"))},
        "LC_ALL": "C.UTF-8",  # The encoding of file names on Linux. Programs get code page 1252.
        "WINEPREFIX": str(PREFIX),
        "WINEDEBUG": "-all",
        # With winedevice.exe, each stat() asks it for the volume, and Python starts 2.5 times more slowly.
        # With wbemprox, the WMI query of platform.uname() crashes Wine 8.
        "WINEDLLOVERRIDES": "mscoree,mshtml,wbemprox,winedevice.exe,winemenubuilder.exe=",
        "WINEPATH": windows_path(PYTHON / "Library" / "bin"),
    }
    # Start Wine's services first, or they would inherit the pipe below and keep it open.
    null = subprocess.DEVNULL
    subprocess.run(["wine", "winecfg", "-v", "win10"], env=environment, stdout=null, stderr=null, check=True)
    # Under Wine, Python cannot use a Linux file as its standard output.
    with subprocess.Popen(
        ["wine", *command],
        env=environment | variables,
        stdin=null,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        while output := process.stdout.read1():
            print(
                output.decode("cp1252", "replace").replace("\r", "").replace(WINE_NOISE, ""),
                end="",
                flush=True,
            )
    return process.returncode


def install_python() -> None:
    if not (PYTHON / "python.exe").exists():
        run(
            "micromamba",
            "create",
            "-qy",
            "-p",
            PYTHON,
            "--platform=win-64",
            "-c",
            "conda-forge",
            f"python={VERSION}",
        )
    # Wine 8 aborts a program that calls CopyFile2(). Without it, shutil copies the file itself.
    (PYTHON / "Lib" / "sitecustomize.py").write_text("import _winapi\ndel _winapi.CopyFile2\n")


def install_packages() -> Path:
    """Return a directory with the dependencies. Unlike pip, uv can evaluate another platform's markers."""
    requirements, constraints = ROOT / "tests/windows/requirements.txt", ROOT / "constraints.txt"
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    wanted = "\n".join([VERSION, *dependencies, requirements.read_text(), constraints.read_text()])
    directory = CACHE / f"packages-{hashlib.sha256(wanted.encode()).hexdigest()[:12]}"
    if (directory / "complete").exists():
        return directory
    uv = ROOT / ".venv/uv/bin/uv"
    if not uv.exists():
        run(sys.executable, "-m", "venv", uv.parents[1])
        run(uv.with_name("pip"), "install", "uv")
    target = [f"--target={directory}", "--python-platform=windows", f"--python-version={VERSION}"]
    packages = ["-r", requirements, "-c", constraints, *dependencies]
    run(uv, "pip", "install", "-q", f"--python={sys.executable}", *target, *packages)
    (directory / "complete").touch()
    return directory


def create_environment(path: Path, packages: Path) -> Path:
    """Create a virtual environment with the wheel and the cached dependencies, and return its interpreter."""
    if wine(PYTHON / "python.exe", "-m", "venv", "--without-pip", windows_path(path)):
        sys.exit("Could not create a virtual environment under Wine.")
    site_packages = path / "Lib" / "site-packages"
    (site_packages / "cached.pth").write_text(f"import site; site.addsitedir({windows_path(packages)!a})\n")
    run(sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={path}")
    with zipfile.ZipFile(*path.glob("*.whl")) as wheel:
        wheel.extractall(site_packages)
    (path / "Scripts" / "django-admin.bat").write_text("@python -m django %*\n")
    return path / "Scripts" / "python.exe"


def get_tcp_url(server: PostgresServer) -> str:
    """Return a URL that works under Wine, which has no Unix sockets. This reconfigures an embedded server."""
    if server.source != "embedded":
        return server.url
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    password = secrets.token_hex()
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(f"ALTER ROLE postgres PASSWORD '{password}'")
        connection.execute("ALTER SYSTEM SET listen_addresses = '127.0.0.1'")
        connection.execute(f"ALTER SYSTEM SET port = {port}")
        [(rules,)] = connection.execute("SHOW hba_file")
    Path(rules).write_text("host all all 127.0.0.1/32 scram-sha-256\n")
    server.restart("fast")
    return f"postgresql://postgres:{password}@127.0.0.1:{port}/postgres"


def main(arguments: list[str]) -> int:
    if missing := [name for name in ("wine", "micromamba") if not shutil.which(name)]:
        sys.exit(f"The Windows tests need {' and '.join(missing)}.")
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        install_python()
        packages = install_packages()
    with tempfile.TemporaryDirectory(prefix="belay-wine-") as directory:
        python = create_environment(Path(directory, "Zoë venv"), packages)
        if arguments[:1] == ["--python"]:
            return wine(python, *arguments[1:])
        if not any(argument.startswith("tests/") for argument in arguments):
            arguments = ["tests/windows", *arguments]
        # On drive Z:, a project has the same path as on Linux.
        arguments = [f"--basetemp={windows_path(Path(directory, 'tests'))}", *arguments]
        with find_postgres() as server:
            variables = {"BELAY_TEST_DATABASE_URL": get_tcp_url(server), "BELAY_LINUX_PYTHON": sys.executable}
            return wine(python, "-P", "-m", "pytest", *arguments, **variables)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
