#!/usr/bin/env bash
# Install the test dependencies and run the soak test. See docs/internals/soak.md.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
python=$(python3 -m example_project.bootstrap test)
exec "$python" -m soak "$@"
