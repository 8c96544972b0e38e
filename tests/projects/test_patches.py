"""A worker's patches of the standard library do not change what correct code does."""

from tests.projects.stopping_helpers import is_running

PROBES = """
    import asyncio, contextvars, inspect, pickle
    from concurrent.futures import ThreadPoolExecutor

    SHOW = 'echo "${MODE-unset} ${DROPPED-unset}"'
    variable = contextvars.ContextVar("variable", default="empty")

    def output(*args, **kwargs):
        with subprocess.Popen(*args, **kwargs) as program:
            return program.stdout.read().decode(errors="backslashreplace").strip()

    async def async_output():
        program = await asyncio.create_subprocess_shell(SHOW, stdout=subprocess.PIPE)
        return (await program.communicate())[0].decode().strip()

    def probe_programs():
        os.environ["DROPPED"] = "set"
        os.unsetenv("DROPPED")
        os.putenv("MODE", "a=b")
        os.putenv(b"RAW", b"\\xff")
        pipe = subprocess.PIPE
        positional = (SHOW, -1, None, None, pipe, None, None, True, True, None)
        yield "putenv", output(SHOW, shell=True, stdout=pipe)
        yield "raw", output("echo $RAW", shell=True, stdout=pipe)
        yield "empty", output(["/usr/bin/env"], env={}, stdout=pipe)
        yield "bytes", output(["/usr/bin/env"], env={b"A": b"b"}, stdout=pipe)
        yield "positional", [output(*positional, *env) for env in ((), (None,), ({"MODE": "own"},))]
        yield "asyncio", asyncio.run(async_output())
        yield "system", os.system(command='[ "$MODE" = a=b ] && exit 3')
        yield "signal", os.system(b"kill -TERM $$")
        yield "sigpipe", os.system("kill -PIPE $$")
        yield "too long", os.system("#" * 2**22)
        yield "pickle", pickle.loads(pickle.dumps(os.system)) is os.system
        os.putenv("PATH", "/nowhere")
        yield "path", output(["printenv", "PATH"], stdout=pipe)

    def probe_threads():
        variable.set("job")
        with ThreadPoolExecutor(1) as pool:
            yield "keywords", pool.submit(dict, fn=1, self=2, run=3, function=4).result()
            yield "context", pool.submit(variable.get).result()
            pool.submit(variable.set, "thread")
            yield "thread context", pool.submit(variable.get).result()
        functions = subprocess.Popen, ThreadPoolExecutor.submit, os.system
        yield "signatures", [list(inspect.signature(function).parameters) for function in functions]

    @job(max_attempts=1)
    def probe():
        is_patched = hasattr(os.system, "__wrapped__")
        return {"is_patched": is_patched, **dict(probe_threads()), **dict(probe_programs())}
"""


def test_programs_and_threads_behave_the_same_without_the_patches(project):
    for is_patched in (True, False):
        project.create(PROBES, migrate=is_patched, PATCH_STDLIB=is_patched)
        project.python("probe.enqueue()")
        project.work()
    jobs = project.jobs()
    assert [job["errors"] for job in jobs] == [[], []]
    patched, unpatched = (job["result"] for job in jobs)
    assert (patched.pop("is_patched"), unpatched.pop("is_patched")) == (True, False)
    assert patched == unpatched
    assert patched["putenv"] == "a=b unset"


def test_an_orphan_is_stopped_after_putenv(project):
    project.create("""
        @job(timeout=2, max_attempts=1)
        def start():
            os.putenv("MODE", "fast")
            subprocess.run("sleep 600 & echo $! >> notes", shell=True)
            wait_for("never")
    """)
    project.python("start.enqueue()")
    project.start_worker()
    project.until(lambda: project.notes() and not is_running(*project.notes()))


def test_a_job_can_use_an_interpreter_pool(project):
    project.create("""
        import math
        from concurrent.futures import InterpreterPoolExecutor

        @job(max_attempts=1)
        def compute():
            with InterpreterPoolExecutor(1) as pool:
                return pool.submit(math.factorial, 5).result()
    """)
    project.python("compute.enqueue()")
    project.work()
    assert [(job["result"], job["errors"]) for job in project.jobs()] == [(120, [])]
