#!/usr/bin/env bash
# Builds Debian 13's PgBouncer from source. The version in Debian 12 does not support prepared statements.
set -euo pipefail

version() { pgbouncer --version 2>/dev/null | sed -n 's/^PgBouncer //p'; }
[ "$(printf '%s\n' 1.22 "$(version)" | sort -V | tail -n 1)" = 1.22 ] || exit 0

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p lists/partial parts
# Fetch the source from the configured mirror without changing the system's package lists.
sed -n '/^$/q; s/^Types:.*/Types: deb-src/; s/^Suites:.*/Suites: trixie/; p' \
    /etc/apt/sources.list.d/debian.sources >parts/trixie.sources
options=(-qq -o Dir::Etc::sourcelist=/dev/null -o "Dir::Etc::sourceparts=$work/parts" -o "Dir::State::lists=$work/lists"
    -o APT::Sandbox::User=root)
apt-get install -y -qq --no-install-recommends gcc make pkg-config libevent-dev libssl-dev >/dev/null
apt-get update "${options[@]}"
apt-get source --download-only "${options[@]}" pgbouncer
tar xzf pgbouncer_*.orig.tar.gz --strip-components=1
{ ./configure --without-cares --without-pam --without-systemd && make pgbouncer; } >build.log 2>&1 || {
    tail -n 20 build.log
    exit 1
}
install pgbouncer /usr/local/bin/
version
