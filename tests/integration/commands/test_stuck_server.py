"""The reloader stops a development server that does not exit after the first signal."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.release

SERVER = """
import os, signal
signal.alarm(20)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(os.getppid(), signal.SIGINT)
for _ in range(2):
    signal.sigwait([signal.SIGTERM])
print("stopped")
"""
RELOADER = """
import sys
from django_belay.management.reloader import Reloader, Service
sys.exit(Reloader(Service([sys.executable, "-c", sys.argv[1]], is_server=True), log=print).run())
"""


def test_server_is_signalled_until_it_stops():
    output = subprocess.check_output([sys.executable, "-c", RELOADER, SERVER], text=True, timeout=60)
    assert output == "stopped\n"
