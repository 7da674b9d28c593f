#!/usr/bin/env bash
# Tests the HTTP API of a new `quorated dev` cluster against its OpenAPI document, with all checks of schemathesis.
#
# Usage: tests/openapi/run.sh [--tls] [OPTIONS OF `schemathesis run`]
# Needs schemathesis (`pip install schemathesis`), and `quorated` and `quorate` in $BIN (default: target/debug).
# The nodes listen on $PORT (default: 25600) and the next two ports.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
bin=$(cd "${BIN:-$here/../../target/debug}" && pwd)
port=${PORT:-25600}
tls=()
if [[ ${1:-} == --tls ]]; then
    tls=(--tls)
    shift
fi

work=$(mktemp -d)
cd "$work"
"$bin/quorated" dev --port "$port" --http 0 --data-dir data "${tls[@]}" >banner &
dev=$!
trap 'kill "$dev" 2>/dev/null; wait "$dev" || true; rm -rf "$work"' EXIT
until url=$(grep -Eso -m1 'https?://127\.0\.0\.1:[0-9]+' banner); do
    kill -0 "$dev"
    sleep 0.2
done

unset "${!QUORATE_@}"
export QUORATE_ENDPOINTS=127.0.0.1:$port
credentials=()
if ((${#tls[@]})); then
    export QUORATE_TLS_CA=data/certs/ca.crt QUORATE_TLS_CERT=data/certs/admin.crt QUORATE_TLS_KEY=data/certs/admin.key
    token=$("$bin/quorate" token create schemathesis --role client --allow-give-back --allow-reset)
    credentials=(--tls-verify "$QUORATE_TLS_CA" --header "Authorization: Bearer $token")
fi
"$bin/quorate" policy apply -f "$here/policies.toml"
schemathesis --config-file "$here/schemathesis.toml" run "$url/openapi.json" "${credentials[@]}" "$@"
