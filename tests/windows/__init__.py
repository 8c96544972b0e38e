"""Tests that run on Windows Python, against the installed wheel.

On Linux, with micromamba and Debian's ``wine`` and ``wine64``, run this in the development environment. It builds
the wheel, installs it in a new virtual environment under Wine, and passes its arguments to pytest::

    python -m tests.windows [tests/windows/test_harness.py -k sqlite]
    python -m tests.windows --python -c "print('Any other use of that environment')"

On Windows, set ``DATABASE_URL`` to a PostgreSQL server whose role has ``CREATEDB``, and run::

    pip install . -r tests/windows/requirements.txt -c constraints.txt
    pytest tests/windows

``pytest.ini`` separates these tests from ``tests/conftest.py`` and the test settings. Most use the ``project`` fixture:
see ``project.py``. Import the modules of this directory with relative imports.
"""
