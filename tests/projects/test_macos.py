"""Isolated jobs under two behaviors of macOS, which are simulated on Linux."""

import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="The simulation reads /proc.")

# macOS can shut down a socket to which only an unread message refers. Here, that happens to every such socket.
SOCKETS = """
    import contextlib, os, socket, time
    send, receive = socket.send_fds, socket.recv_fds

    def get_note(fd):
        return BASE_DIR / f"sent-{os.fstat(fd).st_ino}"

    def send_fds(sock, buffers, fds):
        for fd in fds:
            get_note(fd).write_text(str(os.getpid()))
        return send(sock, buffers, fds)

    def recv_fds(*args):
        received = receive(*args)
        for fd in received[1]:
            if (name := os.readlink(f"/proc/self/fd/{fd}")).startswith("socket:"):
                time.sleep(0.1)  # A sender that doesn't wait closes its copy meanwhile.
                held = []
                for path in Path(f"/proc/{get_note(fd).read_text()}/fd").iterdir():
                    with contextlib.suppress(OSError):
                        held.append(os.readlink(path))
                if name not in held:
                    with socket.socket(fileno=os.dup(fd)) as copy:
                        copy.shutdown(socket.SHUT_RD)
        return received

    socket.send_fds, socket.recv_fds = send_fds, recv_fds
"""
MEMORY_LIMIT = """
    import resource

    def setrlimit(kind, limits):
        raise ValueError("current limit exceeds maximum limit")

    resource.setrlimit = setrlimit
"""
JOBS = """
    from django_belay import Isolation

    @job(isolation=Isolation(memory=512 * 1024 * 1024), max_attempts=1)
    def resize():
        pass
"""


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["plain", "preload"])
def test_isolated_jobs_run_with_one_warning(project, options):
    project.create(JOBS, SOCKETS + MEMORY_LIMIT)
    project.python("resize.enqueue(); resize.enqueue(); resize.enqueue()")
    log = project.work("--processes=1", *options)
    assert [job["state"] for job in project.jobs()] == ["succeeded"] * 3, log
    assert log.count("refused the limit of Isolation(memory=...)") == 1
    assert "exited" not in log  # A template or a fork server that is lost gets replaced.
